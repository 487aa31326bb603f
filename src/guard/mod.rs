//! `mysql-ha-agent guard`: fences the server when the agent's lease expires, whatever happened to the agent.
//!
//! | Module | Content |
//! | --- | --- |
//! | [`mysql_ha_core::fencing::guard`] | the pure decisions, one for each `GuardRule` |
//! | [`run`] | the control loop, signals, logging and `hooks.fenced` |
//! | [`files`] | reading the lease file and the membership marker |
//!
//! The guard reads the deadline from the agent's lease file ([`crate::os::files::lease_file`]). It keeps its own two
//! fencing connections open and escalates like the agent ([`crate::mysql::fencing::fence`]). It has no ZooKeeper
//! session or HTTP server, decides and fences on one thread, and uses a few megabytes. It therefore shares few failure
//! modes with the agent.
//!
//! Fencing never blocks on a disk. The marker is read on another thread with a short timeout
//! ([`crate::os::files::background_io`]). The fence report is in `run_dir`, which is in memory. Logging comes after
//! the fence.
//!
//! # Race conditions, case by case
//!
//! 1. **The agent restarts in time.** The lease in the file stays valid (`LeaseValid`), and the new process renews it.
//! 2. **The agent dies, hangs or loses ZooKeeper.** The guard fences at `until − fencing.budget` (`LeaseNotRenewed`),
//!    never earlier. By `until` the server is read-only, contained or dead. A live agent fences at the same time.
//!    Both send the same statements, and each keeps proving a containment (`Contained`).
//! 3. **The host is paused or suspended.** The guard reads the file before the clock (`CLOCK_BOOTTIME`), so a pause in
//!    between can only make the lease look older. A fence after expiry takes at most 0.9 s
//!    (`escalation::time_for`).
//! 4. **A stalled agent renews during the fence.** Before it kills sessions or mysqld, the guard rereads the file and
//!    stops if the lease is valid. The agent may have enabled writes again, and its commits briefly wait for replicas
//!    that the fence disconnected (observed: mysqld killed 0.3 s after a renewal). An agent that finds a read-only
//!    server, a valid lease and the guard's fence report enables writes again (`PrimaryReadOnly`). Without the report
//!    it would assume a manual change. The guard reports in its own file before and after the fence, and
//!    [`mysql_ha_core::fencing::tracking`] explains why both are needed. It clears the report when it sees the server
//!    writable.
//! 5. **A stalled agent, an operator or a script enables writes after the deadline**
//!    (`docs/internals/hazards.md#14-late-write-enable`). While there is no valid lease, the guard checks every
//!    [`files::POLL_INTERVAL`] and fences again (`FoundWritable`).
//! 6. **The agent enables writes before the lease is in the file.** The guard would fence the server. The agent's tasks
//!    therefore learn of a lease only after it is written (`agent::cluster::renewal::mirror`).
//! 7. **Adoption.** The server is writable before any lease exists, but is not yet marked as managed (`Unmanaged`). The
//!    agent writes the marker (`state_dir/member.json`) after the first lease. If it dies in between, the server is
//!    unguarded, and only the election winner's remote fence applies.
//! 8. **The guard starts with no lease file, or one from another boot.** A writable managed server is fenced at once
//!    (`FoundWritable`), since a second primary may exist. A delay would not help. A starting agent would fence too
//!    (`WritableWithoutLease`), and a rebooted server is read-only because `super_read_only` is persisted.
//! 9. **The file is torn, empty, deleted, truncated, replaced or unreadable.** The last lease read stays valid until it
//!    expires. The guard reopens the path for each read, and the agent recreates a missing file at its next renewal.
//!    Until that succeeds, both keep using the deleted file, so the guard still sees a lease that shrinks. If the agent
//!    can write no file at all, the guard keeps the later deadline, and only the agent fences in time.
//!    Case 8 applies if the guard *starts* without the file, or the agent could never write it (`/run` full at
//!    startup).
//! 10. **The lease was released or taken by another server.** The file says "no lease". The server should already be
//!     read-only, and is fenced if it is not (`FoundWritable`).
//! 11. **mysqld restarts.** The new process is found through the socket, and starts read-only. An exited process needs
//!     no fence.
//! 12. **The server does not answer.** If a lease expired and the server has not been seen read-only or dead since, it
//!     is fenced, with SIGKILL if necessary (`LeaseNotRenewed`, `UnresponsiveAfterLease`). Otherwise it is probably a
//!     replica and is left alone (`Unresponsive`). The guard persists that evidence, so that after a restart it does
//!     not kill a hung replica over an old lease.
//! 13. **The password was rotated.** Open connections keep working, and SIGHUP loads the new password. A guard that
//!     cannot log in at lease expiry kills mysqld.
//! 14. **The server is not managed** (no marker, another `server_uuid`, `failover.mode: observe`, `leave`). It is never
//!     fenced (`ObserveOnly`, `Unmanaged`, `UuidChanged`). The marker is reread before each fence.
//! 15. **The cluster is paused.** The lease lasts as long as the pause (`mysql_ha_core::policy`), and its expiry is in
//!     the file as usual.
//! 16. **The server is a replica.** It is already read-only (`ReadOnly`). The guard leaves its semi-sync enabled, or a
//!     ZooKeeper outage would block every commit (`docs/internals/hazards.md#6-incomplete-eviction`). Its agent may
//!     lift `super_read_only` to load plugins, so the guard allows 2 s of that while `read_only` stays on
//!     (`AdminGrace`).
//! 17. **The guard is killed or stopped.** It holds nothing that others need. The agent notices through a lock
//!     ([`crate::os::files::presence`]) and reports it in `agents/<name>`, `status` and `check`.
//! 18. **The guard hangs.** systemd's watchdog restarts it.
//! 19. **ZooKeeper is down, but replicas acknowledge** (`failover.failsafe`). The file holds the later of the lease
//!     expiry and the failsafe deadline. To the guard, each acknowledged heartbeat looks like a renewal.
//! 20. **The journal or systemd stalls**, for example on a hung disk. One log line would block the guard, and the agent
//!     too. Logs and notifications therefore use their own threads ([`crate::os::runtime::queue`]).
//! 21. **The agent has a different name**, because `name` is unset and the host was renamed between the two starts. Its
//!     lease is then in another file, and a healthy primary would be fenced repeatedly. Before fencing for a missing
//!     lease, the guard looks for one held by the process that has the same `state_dir`.
//! 22. **mysqld was down at startup, and no socket is configured.** The guard may have picked the wrong default path
//!     and would never connect. When the other socket appears, it exits and systemd restarts it. So does the agent.
//! 23. **The agent dies while flow control delays commits.** During a pause the server stays writable, and nothing else
//!     would remove the delay. The guard does, every second until an agent runs.

pub mod files;
pub(crate) mod run;
