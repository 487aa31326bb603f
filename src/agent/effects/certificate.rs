//! Keeps mysqld's certificate current, and reports one that needs attention.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::agent::context::TaskContext;
use crate::config::Config;
use crate::mysql::connection::LazyConnection;
use crate::mysql::probe::certificate::{Loaded, Renewal};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{CertificateReport, Mode};
use mysql_ha_core::model::server::Health;

const INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(3);

/// Runs until the program ends. `configs` changes with each rotation of secrets.
pub(crate) async fn watch_certificate(ctx: TaskContext, configs: watch::Receiver<Config>) {
    let (mut conn, mut renewal, mut incarnation) = (LazyConnection::new(ctx.target.clone()), Renewal::default(), None);
    loop {
        let is_healthy = ctx
            .shared
            .server
            .inspect(|server| server.health == Health::Healthy && server.login_refused.is_none());
        if !is_healthy {
            sleep(ctx.config.heartbeat.interval).await;
            continue;
        }
        if incarnation.replace(ctx.incarnation()) != incarnation {
            renewal = Renewal::default();
        }
        let config = configs.borrow().clone();
        let (expiry, report) = examine(&mut conn, &mut renewal, &config).await;
        let before = ctx.shared.server.update(|server| {
            server.certificate_expiry = expiry;
            std::mem::replace(&mut server.certificate, report.clone())
        });
        if let Some(report) = report.filter(|report| Some(report) != before.as_ref()) {
            warn!(event = "certificate", "{}", report.why);
        }
        sleep(INTERVAL).await;
    }
}

/// Loads changed files. Returns the Unix time of the expiry, and what is wrong.
async fn examine(
    conn: &mut LazyConnection,
    renewal: &mut Renewal,
    config: &Config,
) -> (Option<u64>, Option<CertificateReport>) {
    let (mut loaded, mut refusal) = (Loaded::read(conn, TIMEOUT).await, None);
    if let Some(before) = loaded.as_ref().filter(|_| config.failover.mode != Mode::Observe) {
        let (trusted, host) = (conn.target().tls(), &config.mysql.advertise.host);
        match renewal.step(conn, before, trusted, host, TIMEOUT).await {
            Ok(true) => {
                info!(
                    event = "certificate_reloaded",
                    "mysqld has loaded its changed TLS files"
                );
                loaded = Loaded::read(conn, TIMEOUT).await;
            }
            result => refusal = result.err(),
        }
    }
    let (now, expiry) = (jiff::Timestamp::now().as_second(), loaded.as_ref().map(Loaded::expiry));
    let finding = Message::merge(loaded.and_then(|loaded| loaded.overdue(now)).into_iter().chain(refusal));
    let blocks_members = expiry.is_some_and(|expiry| expiry < now) && config.mysql.tls().is_some();
    (
        expiry.map(i64::unsigned_abs),
        finding.map(|finding| CertificateReport {
            why: finding,
            blocks_members,
        }),
    )
}
