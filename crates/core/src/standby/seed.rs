//! Replaces a standby's data. One member clones the source and becomes the leader, and the others then clone it
//! ([`crate::recovery::preconditions::pending_clone`]).

use crate::context::Context;
use crate::decision::Outcome;
use crate::model::action::{MysqlAction, Op, Purpose};
use crate::model::reason::Reason;
use crate::model::records::{MemberState, Role};
use crate::quorum;
use crate::records::topology::new_member;
use crate::recovery::clone::{self, Attempt};
use crate::recovery::preconditions;

/// Returns what a member does until the seed has the source's data. `None` unless a seed is named.
pub(crate) fn step(ctx: &Context<'_>, attempt: &mut Option<Attempt>) -> Option<Outcome> {
    let (topology, link) = (ctx.topology()?, ctx.standby()?);
    let seed = link.seed.as_ref()?;
    let Some(facts) = ctx.facts().filter(|_| ctx.healthy()) else {
        return Some(clone::waiting("waiting for the local MySQL server to respond"));
    };
    let (server, operation) = (
        &ctx.view.server,
        format!("standby-{}-{}", topology.created, topology.record.epoch),
    );
    let preparing = |text| clone::waiting(format!("preparing to clone: {text}"));
    if let Some(ops) = quorum::withdraw_ops(ctx) {
        return Some(preparing("withdrawing this server's vote").write(Purpose::Withdraw, ops));
    } else if !facts.super_read_only || ctx.own_master().is_some() {
        return Some(preparing("waiting until this server is read-only and has no role"));
    } else if preconditions::may_receive(facts) {
        return Some(preparing("stopping the IO thread").mysql(MysqlAction::StopIo));
    } else if seed != ctx.me() {
        return Some(clone::waiting(format!("waiting for {seed} to clone {}", link.remote)));
    }
    // The request ends before `topology` shows that, and the server may have kept its UUID.
    let result = server.rejoined.as_ref().filter(|result| result.operation == operation);
    let has_cloned = server
        .rejoin
        .as_ref()
        .is_some_and(|request| request.operation == operation)
        || result.is_some_and(|result| result.done);
    if has_cloned || !link.discarded.contains(&facts.server_uuid) {
        let mut next = topology.record.clone();
        let member = new_member(&ctx.view.config.address, &facts.server_uuid, MemberState::Na);
        next.members.insert(seed.clone(), member);
        next.detached.remove(&facts.server_uuid);
        (next.last_writer, next.durability.floor) = (Some(seed.clone()), facts.executed.clone());
        next.link.iter_mut().for_each(|link| link.seed = None);
        let outcome = clone::finish(&operation, Reason::Replicating, format!("cloned {}", link.remote));
        return Some(outcome.write(Purpose::Members, vec![Op::set_topology(next, topology.version)]));
    }
    if let Some(failed) = result {
        let hint = "fix the cause, and run 'mysql-ha-agent standby follow' again";
        let text = failed.detail.clone().with_hint(hint);
        return Some(Outcome::wait(Role::Replica, Reason::WaitingForRejoin, text));
    }
    Some(
        match preconditions::donor(ctx, None, clone::failed_donor(ctx, attempt.as_ref())) {
            Ok(donor) => clone::start(ctx, attempt, &donor, &operation, None),
            Err(why) => clone::waiting(why.context("cannot clone yet")),
        },
    )
}
