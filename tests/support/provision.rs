//! Creates a test host: its directories, configuration files and command lines.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Mutex;

use super::certificates::Authority;
use super::host::{DATA, Host, Launch};
use super::mysqld_options::QUICK;
use super::network::MYSQL_PORT;
use super::options::ClusterOptions;
use super::past::Past;
use super::sandbox::Sandbox;

/// Creates a host's directory, files and namespace, without starting its servers. `number` counts the cluster's hosts
/// from 1. The host after the last database host is the dedicated ZooKeeper host.
pub(super) fn make_host(
    sandbox: &Sandbox,
    options: &ClusterOptions,
    authority: &Authority,
    cluster: u8,
    number: u8,
    ensemble: &[Ipv4Addr],
    folder: &Path,
) -> Host {
    let server_id = options.first + number - 1;
    let name = if number > options.hosts {
        "zk".to_owned()
    } else {
        format!("db{server_id}")
    };
    let address = sandbox.network().address(cluster, number);
    let folder = folder.join(&name);
    let socket = sandbox.sockets().join(format!("{cluster}-{name}.sock"));

    for path in ["zookeeper", "state", "run"] {
        let path = folder.join(path);
        std::fs::create_dir_all(&path).unwrap_or_else(|error| panic!("cannot create {}: {error}", path.display()));
    }
    if options.secure {
        options.write_certificates(authority, address, &folder);
    }

    write_file(&folder.join("zookeeper/myid"), &number.to_string());
    let zookeeper_config = options.zoo_cfg(ensemble, address, &folder);
    let zookeeper_config_path = write_file(&folder.join("zoo.cfg"), &zookeeper_config);
    let agent_config = options.agent_yaml(&name, ensemble, address, &folder, &socket);
    let agent_config_path = write_file(&folder.join("agent.yaml"), &agent_config);

    let zookeeper = Launch {
        program: sandbox.servers("bin/zookeeper"),
        arguments: vec![zookeeper_config_path],
    };
    let mysqld = mysqld_launch(sandbox, options, server_id, address, &folder, &socket);
    let subcommand = |name: &str| Launch {
        program: options.binary.clone(),
        arguments: vec![name.into(), "--config".into(), agent_config_path.clone()],
    };

    Host {
        launches: [zookeeper, mysqld, subcommand("run"), subcommand("guard")],
        added_options: Mutex::default(),
        processes: Mutex::default(),
        namespace: sandbox.network().add_host(sandbox.orphan_policy(), cluster, number),
        orphan_policy: sandbox.orphan_policy(),
        environment: options.environment.clone(),
        secure: options.secure,
        name,
        address,
        folder,
        socket,
    }
}

/// Writes a file, and returns its path for use on a command line.
fn write_file(path: &Path, text: &str) -> String {
    std::fs::write(path, text).unwrap_or_else(|error| panic!("cannot write {}: {error}", path.display()));
    path.display().to_string()
}

/// Returns mysqld's command line. Read-only is omitted, because it would override the setting that the agent persists.
fn mysqld_launch(
    sandbox: &Sandbox,
    options: &ClusterOptions,
    server_id: u8,
    address: Ipv4Addr,
    folder: &Path,
    socket: &Path,
) -> Launch {
    let mut arguments: Vec<String> = [
        "--log-bin=binlog",
        "--gtid-mode=ON",
        "--enforce-gtid-consistency=ON",
        "--sync-binlog=1",
        "--innodb-flush-log-at-trx-commit=1",
        // A replica must keep acknowledged transactions after a crash.
        "--relay-log=relay",
        "--relay-log-recovery=OFF",
        "--plugin-load-add=rpl_semi_sync_source=semisync_source.so",
        "--plugin-load-add=rpl_semi_sync_replica=semisync_replica.so",
    ]
    .map(String::from)
    .into();

    if options.past != Some(Past::Stock) {
        arguments.push("--plugin-load-add=clone=mysql_clone.so".to_owned());
    }
    arguments.extend(QUICK.map(String::from));
    arguments.extend([
        format!("--datadir={}", folder.join(DATA).display()),
        format!("--socket={}", socket.display()),
        format!("--pid-file={}", folder.join("mysqld.pid").display()),
        format!("--bind-address={address}"),
        format!("--port={MYSQL_PORT}"),
        format!("--server-id={server_id}"),
        format!("--report-host={address}"),
    ]);
    arguments.extend(options.secure_mysqld(folder));
    arguments.extend(options.mysqld.iter().cloned());

    Launch {
        program: sandbox.mysql(options.version, "bin/mysqld"),
        arguments,
    }
}

/// Deletes the content of mysqld's data directory, and of the agent's `state_dir` and `run_dir`.
pub(super) fn empty_directories(host: &Host) {
    for folder in [DATA, "state", "run"] {
        let folder = host.folder.join(folder);
        let emptied = std::fs::remove_dir_all(&folder).and_then(|()| std::fs::create_dir(&folder));
        emptied.unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    }
}

/// Copies the data template and assigns a random `server_uuid`. Servers that start simultaneously on one network
/// interface can generate the same UUID (seen on 9.7), and then refuse to replicate from each other.
pub(super) fn fill_data_directory(host: &Host, template: &Path) {
    let to = host.data_directory();
    let script = format!(
        "mkdir -p '{to}' && cp -a --reflink=auto --sparse=always '{from}/.' '{to}/' && \
         printf '[auto]\\nserver-uuid=%s\\n' \"$(cat /proc/sys/kernel/random/uuid)\" > '{to}/auto.cnf'",
        to = to.display(),
        from = template.display(),
    );
    host.run(&["sh", "-c", &script]);
}
