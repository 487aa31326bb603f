//! Runs subcommands of the binary under test on a host.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;

use super::cluster::Cluster;
use super::network::Namespace;
use super::test_bed::LIMIT;

/// The result of a subcommand.
#[derive(Debug)]
pub struct CommandOutput {
    /// The exit code; -1 when a signal ended it.
    pub code: i32,
    /// The standard output.
    pub stdout: String,
    /// The standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Parses stdout as JSON. Panics with the full output if it is invalid.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("invalid JSON ({error}) in {self:?}"))
    }

    /// Returns the findings for `rule` in the output of `check --json`.
    pub fn findings(&self, rule: &str) -> Vec<Value> {
        let report = self.json();
        let findings = report["findings"].as_array().into_iter().flatten();
        findings.filter(|finding| finding["rule"] == rule).cloned().collect()
    }

    /// Whether `check --json` reported `rule` with `verdict`.
    pub fn has_finding(&self, rule: &str, verdict: &str) -> bool {
        self.findings(rule).iter().any(|finding| finding["verdict"] == verdict)
    }

    /// Panics with the full output unless the exit code is `code`.
    pub fn expect_code(self, code: i32) -> Self {
        assert_eq!(self.code, code, "unexpected exit code: {self:?}");
        self
    }
}

/// The binary under test: `MYSQL_HA_AGENT`, or else [`cargo_binary`].
pub fn binary() -> PathBuf {
    std::env::var_os("MYSQL_HA_AGENT").map_or_else(cargo_binary, PathBuf::from)
}

/// The binary that Cargo built with the same profile as this program.
pub(crate) fn cargo_binary() -> PathBuf {
    built("mysql-ha-agent")
}

/// Finds a program, such as `examples/application`, in the directory of this program's Cargo profile.
///
/// It searches upwards, because Cargo does not promise how deep below that directory a test binary is.
pub fn built(name: &str) -> PathBuf {
    let this_program = std::env::current_exe().expect("the test binary has a path");
    this_program
        .ancestors()
        .map(|directory| directory.join(name))
        .find(|path| path.is_file())
        .unwrap_or_else(|| panic!("{name} is not built; tests/run builds it"))
}

impl Cluster {
    /// Returns the command line that runs a subcommand in a host's namespaces with its configuration.
    pub fn subcommand_line(&self, host: &str, args: &[&str]) -> Vec<String> {
        let host = self.host(host);
        let mut line: Vec<String> = Vec::new();
        if let Some(pid) = host.namespace.as_ref().map(Namespace::pid) {
            line.push("nsenter".into());
            line.extend(super::network::enter(pid));
        }
        line.push(self.options.binary.display().to_string());
        line.extend(args.iter().map(ToString::to_string));
        line.extend([String::from("--config"), host.config().display().to_string()]);
        line
    }

    /// Runs a subcommand on a host with its configuration. Panics if it takes more than a minute.
    pub async fn subcommand(&self, host: &str, args: &[&str]) -> CommandOutput {
        self.subcommand_with_input(host, args, None).await
    }

    /// Like [`Self::subcommand`], for one that may take up to `limit`.
    pub async fn subcommand_within(&self, host: &str, args: &[&str], limit: Duration) -> CommandOutput {
        self.output_of(host, &self.subcommand_line(host, args), Stdio::null(), limit)
            .await
    }

    /// Like [`Self::subcommand_within`], with another build of the program.
    pub async fn subcommand_of_build(
        &self,
        program: &Path,
        host: &str,
        args: &[&str],
        limit: Duration,
    ) -> CommandOutput {
        let mut line = self.subcommand_line(host, args);
        for word in &mut line {
            if self.options.binary.as_os_str() == word.as_str() {
                *word = program.display().to_string();
            }
        }
        self.output_of(host, &line, Stdio::null(), limit).await
    }

    /// Like [`Self::subcommand`], with `input` in a pipe on stdin. It must fit the pipe's buffer.
    pub async fn subcommand_with_input(&self, host: &str, args: &[&str], input: Option<&[u8]>) -> CommandOutput {
        let stdin = match input {
            Some(input) => {
                let (reader, mut writer) = std::io::pipe().expect("a pipe can be created");
                writer.write_all(input).expect("the pipe is open");
                Stdio::from(reader)
            }
            None => Stdio::null(),
        };

        self.output_of(host, &self.subcommand_line(host, args), stdin, LIMIT)
            .await
    }

    /// Like [`Self::subcommand`], as the last arguments of the command `wrapper`.
    pub async fn wrapped_subcommand(&self, wrapper: &[&str], host: &str, args: &[&str]) -> CommandOutput {
        let mut line = self.subcommand_line(host, args);
        let binary_index = line
            .iter()
            .position(|word| self.options.binary.as_os_str() == word.as_str())
            .expect("the line names the binary");
        line.splice(binary_index..binary_index, wrapper.iter().map(ToString::to_string));
        self.output_of(host, &line, Stdio::null(), LIMIT).await
    }

    /// Runs a command line with the environment of `host`. Panics if it cannot start or takes longer than `limit`.
    async fn output_of(&self, host: &str, line: &[String], stdin: Stdio, limit: Duration) -> CommandOutput {
        // `restore` runs the `mysql` client.
        let clients = crate::repository().join("target/servers/bin");
        let search_path = format!("{}:{}", std::env::var("PATH").unwrap_or_default(), clients.display());

        let mut command = tokio::process::Command::new(&line[0]);
        command.env("PATH", search_path);
        command.envs(self.host(host).environment.iter().cloned());
        command.args(&line[1..]).stdin(stdin).kill_on_drop(true);

        let output = tokio::time::timeout(limit, command.output()).await;
        let output = output
            .unwrap_or_else(|_| panic!("`{}` did not exit within {limit:?}", line.join(" ")))
            .unwrap_or_else(|error| panic!("cannot start `{}`: {error}", line.join(" ")));
        CommandOutput {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}
