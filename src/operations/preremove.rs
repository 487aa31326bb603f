//! `preremove`: runs before package removal (`packaging/scripts/prerm`). It reads only local files, so it never waits
//! for ZooKeeper or MySQL. The lease file shows whether the server may be writable.

use crate::config::Config;
use crate::operations::local_lease;
use crate::os::runtime::exit::{SubcommandError, refused};
use crate::store;
use mysql_ha_core::model::duration::lasting;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::platform::Remedy;

/// Refuses if the local server is the primary. Otherwise describes what the removal leaves behind.
pub(crate) fn preremove(config: &Config) -> Result<String, SubcommandError> {
    if let Some(lease) = local_lease::leases_here(&config.run_dir).first() {
        return Err(refused(
            Message::new(format!(
                "{} is the primary (its lease lasts {}) and cannot be fenced without the agent and guard",
                lease.of,
                lasting(lease.left)
            ))
            .with_hint("run 'mysql-ha-agent promote' first, or stop both services and wait for the lease to expire"),
        ));
    }

    // A marker that cannot be read counts as membership.
    let is_member = !matches!(store::member(&config.state_dir).try_read(), Ok(None));
    if !is_member {
        return Ok(String::new());
    }

    let name = &config.name;
    let leave = store::platform(config).hint(Remedy::DisableServicesAndLeave);
    let warning = Message::new(format!(
        "{name} is still a cluster member, and mysqld will keep starting read-only"
    ))
    .with_hint(format!("before removing the package, {leave}"));
    Ok(format!("{warning}\n"))
}
