//! Makes the passwords in use those of the secret.

use super::input::{Input, Login, Progress, Secret, Server};
use super::setup::root_is_denied;
use super::step::{Decision, Step};
use crate::container::state::Phase;
use mysql_ha_core::model::lifecycle::LifecycleStage::PasswordPending;
use mysql_ha_core::model::message::Message;

const PENDING: &str = "the password change is not finished yet";

/// Returns the next step of a password change.
pub(in crate::container) fn change_passwords(input: &Input) -> Decision {
    let wait = |why: Message| Decision::wait(PasswordPending, why.context(PENDING));
    let run = |step| Decision::run(step, PasswordPending, PENDING);

    if !input.has_password_work() {
        return Decision::idle();
    }
    if let Secret::Invalid(why) = &input.secret {
        return wait(
            why.clone()
                .with_hint("correct the secret; the old passwords stay in use"),
        );
    }
    if input.cluster.has_restore {
        return wait("waiting for the restore to end".into());
    }

    let server = match &input.server {
        Server::Running(server) => server,
        Server::DeniesRoot => return wait(root_is_denied()),
        Server::Unknown => return wait("waiting for mysqld".into()),
    };
    if server.login == Login::Wanted {
        return run(Step::StoreRootPassword);
    }

    if !input.cluster.is_member {
        // The cluster may accept only the new passwords by now. Nothing depends on those of an empty server.
        let is_locked_out = input.progress == Progress::JoinFailed || input.cluster.rejects_password;
        let was_interrupted = input.volume.is_changing_passwords() && !input.is_set_up();
        let is_due = is_locked_out || was_interrupted;
        if is_due && server.is_empty() && input.volume.phase() == Phase::Ready {
            return run(Step::ReplacePasswords);
        }
        // A rotation waits for every running agent, so a server that cannot join takes part too.
        if !input.cluster.exists || server.is_empty() {
            return wait("this server must join first".into());
        }
    }

    match input.secret {
        Secret::RootChanged if input.is_primary(server) => run(Step::ChangeRootPassword),
        Secret::RootChanged => wait("waiting for root's new password to arrive from the primary".into()),
        _ => run(Step::Rotate),
    }
}
