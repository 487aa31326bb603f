//! Certificates that somebody else renews, as cert-manager or Certbot would.

use std::time::{Duration, SystemTime};

use mysql_async::{Conn, OptsBuilder, SslOpts};
use serde_json::json;
use support::certificates::{Authority, Signed, write};
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, nothing_happened};
use support::{Cluster, ClusterOptions, Host, run, wait_for, wait_until_settled};

fn in_seconds(seconds: u64) -> SystemTime {
    SystemTime::now() + Duration::from_secs(seconds)
}

fn install(host: &Host, signed: &Signed) {
    signed.write(&host.folder.join("tls"), "server");
}

async fn loaded(host: &Host) -> String {
    host.value("SELECT VALUE FROM performance_schema.tls_channel_status WHERE PROPERTY = 'Ssl_server_not_after'")
        .await
}

/// Waits until `status` has `text` among its `problems` or `warnings`. Without text, none may be about a certificate.
async fn status_has(cluster: &Cluster, list: &str, text: Option<&str>) {
    wait_until_settled(&format!("status has {text:?} in its {list}"), LIMIT, async || {
        let status = cluster.subcommand("db1", &["status", "--json"]).await.json();
        let is_there = status[list].to_string().contains(text.unwrap_or("certificate"));
        if is_there == text.is_some() {
            Ok(())
        } else {
            Err(format!("{} {}", status["problems"], status["warnings"]))
        }
    })
    .await;
}

#[test]
#[ignore = "needs servers"]
fn a_renewed_certificate_is_loaded_and_a_bad_one_is_not() {
    run("renewed_certificates", async |sandbox| {
        let bed = TestBed::start(
            &sandbox,
            ClusterOptions {
                secure: true,
                ..lossless()
            },
        )
        .await;
        let (cluster, before, ca) = (&bed.cluster, epoch(&bed.cluster).await, Authority::new("next"));
        for host in &cluster.hosts {
            let old = std::fs::read_to_string(host.folder.join("tls/ca.pem")).expect("the file exists");
            write(&host.folder, "tls/ca.pem", &(old + &ca.pem));
        }
        let (db1, db2) = (cluster.host("db1"), cluster.host("db2"));
        let (first, name) = (loaded(db1).await, db1.address.to_string());
        for (bad, why) in [
            (ca.sign_expired(&[&name]), "it is valid from"),
            (ca.sign(&["elsewhere"]), "not valid for name"),
            (Authority::new("untrusted").sign(&[&name]), "UnknownIssuer"),
            (
                Signed {
                    certificate: "half of it".to_owned(),
                    ..ca.sign(&[&name])
                },
                "cannot be read as PEM",
            ),
            (
                Signed {
                    key: ca.sign(&[&name]).key,
                    ..ca.sign(&[&name])
                },
                "Failed to set up SSL",
            ),
        ] {
            install(db1, &bad);
            status_has(cluster, "warnings", Some(why)).await;
            assert_eq!(loaded(db1).await, first, "{why}");
        }

        install(db1, &ca.sign(&[&name]));
        install(db2, &ca.sign_until(&[&db2.address.to_string()], in_seconds(20)));
        status_has(cluster, "warnings", Some("db2: mysqld's certificate expires at")).await;
        status_has(cluster, "problems", Some("db2: mysqld's certificate expired at")).await;
        status_has(cluster, "warnings", Some("db2 has an eligibility problem")).await;
        install(db2, &ca.sign(&[&db2.address.to_string()]));
        status_has(cluster, "problems", None).await;
        status_has(cluster, "warnings", None).await;
        assert_ne!(loaded(db1).await, first);
        at_rest(cluster, "db1").await;
        nothing_happened(bed, before).await;
    });
}

#[test]
#[ignore = "needs servers"]
fn the_router_loads_a_renewed_certificate() {
    run("renewed_router_certificate", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        let (old, new) = (Authority::new("old"), Authority::new("new"));
        let (cert_file, key_file) = old.sign(&["127.0.0.1"]).write(sandbox.folder(), "router");
        let tls = json!({"cert_file": cert_file, "key_file": key_file});
        let router = cluster.start_router(json!({"keep_sessions": true, "tls": tls}));
        wait_for("the router is up", LIMIT, async || router.ask("/status").await).await;
        let verifies = async |ca: &Authority| {
            let tls = SslOpts::default().with_root_certs(vec![ca.pem.clone().into_bytes().into()]);
            let login = OptsBuilder::default()
                .user(Some("app"))
                .pass(Some("app-secret"))
                .prefer_socket(false);
            Conn::new(login.ip_or_hostname("127.0.0.1").tcp_port(router.port).ssl_opts(tls))
                .await
                .is_ok()
        };
        let renewed = new.sign(&["127.0.0.1"]);
        write(sandbox.folder(), "router-cert.pem", &renewed.certificate);
        assert!(
            verifies(&old).await,
            "a certificate without its key has replaced the old one"
        );
        renewed.write(sandbox.folder(), "router");
        assert!(verifies(&new).await);
    });
}
