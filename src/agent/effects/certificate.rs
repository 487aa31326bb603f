//! Keeps mysqld's certificate current, and reports one of mysqld or ZooKeeper that needs attention.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::ensemble_certificates::Certificates;
use crate::agent::context::TaskContext;
use crate::config::Config;
use crate::mysql::connection::LazyConnection;
use crate::mysql::probe::certificate::{Loaded, Renewal};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{CertificateReport, Mode};
use mysql_ha_core::model::server::Health;

const INTERVAL: Duration = Duration::from_secs(5);
/// How often ZooKeeper's certificates are read, unless none is known or one is overdue. An ensemble may serve thousands
/// of agents.
const ENSEMBLE_INTERVAL: Duration = Duration::from_mins(10);
const URGENT_ENSEMBLE_INTERVAL: Duration = Duration::from_secs(15);
const TIMEOUT: Duration = Duration::from_secs(3);

/// The result of one check of the certificates.
struct CertificateStatus {
    /// The Unix time at which the first expires, if known.
    expiry: Option<u64>,
    /// What is wrong, if anything.
    report: Option<CertificateReport>,
}

/// Checks the certificate periodically until the program ends. `configs` changes with each rotation of secrets.
pub(crate) async fn watch_certificate(ctx: TaskContext, configs: watch::Receiver<Config>) {
    let mut conn = LazyConnection::new(ctx.target.clone());
    let mut renewal = Renewal::default();
    let mut last_incarnation = None;
    let mut ensemble = Certificates::default();
    let mut ensemble_due = Instant::now();

    loop {
        let is_healthy = ctx
            .shared
            .server
            .inspect(|server| server.health == Health::Healthy && server.login_refused.is_none());
        if !is_healthy {
            sleep(ctx.config.heartbeat.interval).await;
            continue;
        }

        let incarnation = Some(ctx.incarnation());
        if incarnation != last_incarnation {
            last_incarnation = incarnation;
            renewal = Renewal::default();
        }

        let config = configs.borrow().clone();
        if Instant::now() >= ensemble_due {
            ensemble.read(&config.zookeeper).await;
            let is_urgent =
                ensemble.expiry().is_none() || ensemble.overdue(jiff::Timestamp::now().as_second()).is_some();
            ensemble_due = Instant::now()
                + if is_urgent {
                    URGENT_ENSEMBLE_INTERVAL
                } else {
                    ENSEMBLE_INTERVAL
                };
        }

        let CertificateStatus { expiry, report } = examine(&mut conn, &mut renewal, &config, &ensemble).await;
        let previous_report = ctx.shared.server.update(|server| {
            server.certificate_expiry = expiry;
            std::mem::replace(&mut server.certificate, report.clone())
        });
        if report != previous_report
            && let Some(report) = report
        {
            warn!(event = "certificate", "{}", report.why);
        }

        sleep(INTERVAL).await;
    }
}

/// Has mysqld load changed TLS files, except in `observe` mode, and returns the status of the certificate it then uses
/// and of those of the `ensemble`.
async fn examine(
    conn: &mut LazyConnection,
    renewal: &mut Renewal,
    config: &Config,
    ensemble: &Certificates,
) -> CertificateStatus {
    let mut loaded = Loaded::read(conn, TIMEOUT).await;
    let mut reload_error = None;

    if config.failover.mode != Mode::Observe
        && let Some(current) = &loaded
    {
        let trusted = conn.target().tls();
        let host = &config.mysql.advertise.host;
        let has_reloaded = renewal.step(conn, current, trusted, host, TIMEOUT).await;
        match has_reloaded {
            Ok(true) => {
                info!(
                    event = "certificate_reloaded",
                    "mysqld has loaded its changed TLS files"
                );
                loaded = Loaded::read(conn, TIMEOUT).await;
            }
            Ok(false) => {}
            Err(why) => reload_error = Some(why),
        }
    }

    let now = jiff::Timestamp::now().as_second();
    let expiry = loaded.as_ref().map(Loaded::expiry);
    let has_expired = expiry.is_some_and(|expiry| expiry < now);
    let blocks_members = has_expired && config.mysql.tls().is_some();

    let overdue = loaded.and_then(|loaded| loaded.overdue(now));
    let problem = Message::merge([overdue, reload_error, ensemble.overdue(now)].into_iter().flatten());
    CertificateStatus {
        expiry: expiry.into_iter().chain(ensemble.expiry()).min().map(i64::unsigned_abs),
        report: problem.map(|why| CertificateReport { why, blocks_members }),
    }
}
