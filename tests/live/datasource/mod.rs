//! Tests the client library on real servers. In one cluster the test writes `topology` itself, to control the order of
//! events. The other runs real agents, with a writer that must never see an error.

mod agents;
mod packaged;
mod pools;
mod reads;
mod router;
mod routes;
mod states;

use support::manual_topology::ManualTopology;
use support::run;

/// Runs the cases that need no agent, in sequence on the same two servers.
#[test]
#[ignore = "needs servers"]
fn data_sources_follow_the_topology() {
    run("datasource", async |sandbox| {
        let manual = ManualTopology::start(&sandbox).await;
        states::listeners_are_notified_with_and_without_a_group(&manual).await;
        states::a_waiter_is_woken_by_the_change(&manual).await;
        states::a_connection_is_not_given_to_a_server_that_is_lost_meanwhile(&manual).await;
        states::older_topology_is_not_trusted(&manual).await;
        states::unreadable_topology_is_ignored(&manual).await;
        states::refused_write_refreshes_the_topology(&manual).await;
        pools::a_pool_is_emptied_and_filled_with_and_without_a_group(&manual).await;
        pools::returned_connection_is_reset(&manual).await;
        pools::connections_in_use_close_with_their_server_if_configured(&manual).await;
        routes::a_write_after_a_scope_that_failed_reaches_the_primary(&manual).await;
        routes::a_write_inside_a_reading_scope_is_refused(&manual).await;
        routes::a_pool_around_it_keeps_nothing_of_a_scope(&manual).await;
        routes::a_member_that_was_removed_is_refused(&manual).await;
        routes::work_is_retried_when_its_session_is_killed(&manual).await;
        routes::running_work_finishes_before_a_switchover(&manual).await;
        routes::new_work_follows_a_switchover(&manual).await;
        routes::work_is_not_retried_after_its_limit(&manual).await;
        router::forwards_to_the_right_server(&manual).await;
        router::readers_leave_a_server_that_has_become_the_primary(&manual).await;
        router::forwards_held_clients_that_are_still_connected(&manual).await;
        router::closes_lost_connections_and_holds_new_ones(&manual).await;
        router::streams_a_drain_and_keeps_its_connections(&manual).await;
        router::waits_for_responses_only_until_the_timeout(&manual).await;
        router::passes_tls_through(&manual).await;
        router::idle_connections_use_little_memory(&manual).await;
        router::reports_why_it_cannot_forward(&manual).await;
        router::refuses_clients_before_it_runs_out_of_files(&manual).await;
        router::exposes_status_and_metrics(&manual).await;
        router::sends_the_client_address_to_servers(&manual).await;
        router::python_example_follows_the_primary(&manual).await;
        states::without_zookeeper_the_last_topology_stays(&manual).await;
        // Must follow the router tests: this restarts db2, and a socket login only works with cached credentials.
        states::unreachable_replica_does_not_delay_readers(&manual).await;
        // Must be last, because it leaves db2 as the primary.
        routes::retryable_transaction_survives_a_switchover(&manual).await;
    });
}

/// Applications write continuously through the library and the router.
#[test]
#[ignore = "needs root"]
fn applications_outlast_role_changes() {
    run("applications", agents::waiting_clients_see_no_error);
}
