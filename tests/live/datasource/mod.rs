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
    run("datasource", async |stage| {
        let hand = ManualTopology::start(&stage).await;
        states::listeners_hear_with_and_without_a_group(&hand).await;
        states::a_waiter_is_woken_by_the_change(&hand).await;
        states::a_connection_is_not_given_to_a_server_that_is_lost_meanwhile(&hand).await;
        states::an_old_topology_is_not_believed(&hand).await;
        states::a_topology_that_cannot_be_read_is_no_news(&hand).await;
        states::a_refused_write_is_a_reason_to_look_again(&hand).await;
        pools::a_pool_is_emptied_and_filled_with_and_without_a_group(&hand).await;
        pools::a_connection_comes_back_as_new(&hand).await;
        pools::what_is_in_use_ends_with_its_server_where_that_is_wanted(&hand).await;
        routes::a_write_after_a_scope_that_failed_reaches_the_primary(&hand).await;
        routes::a_write_inside_a_reading_scope_is_refused(&hand).await;
        routes::a_pool_around_it_keeps_nothing_of_a_scope(&hand).await;
        routes::a_member_that_was_removed_is_refused(&hand).await;
        routes::work_whose_session_is_killed_is_begun_again(&hand).await;
        routes::work_under_way_is_finished_before_a_switch(&hand).await;
        routes::work_is_not_begun_again_after_its_limit(&hand).await;
        router::it_leads_to_the_right_server(&hand).await;
        router::readers_leave_a_server_that_has_become_the_primary(&hand).await;
        router::it_leads_on_who_is_greeted_and_still_there(&hand).await;
        router::it_closes_what_is_lost_and_holds_who_comes(&hand).await;
        router::it_waits_for_answers_only_as_long_as_it_may(&hand).await;
        router::it_lets_tls_pass(&hand).await;
        router::it_holds_idle_connections_in_little_memory(&hand).await;
        router::it_says_why_nobody_can_be_led_on(&hand).await;
        router::it_tells_what_it_does(&hand).await;
        router::it_tells_servers_who_connects(&hand).await;
        router::another_language_follows(&hand).await;
        states::without_zookeeper_the_last_topology_stays(&hand).await;
        // Must follow the router tests: this restarts db2, and a socket login only works with cached credentials.
        states::a_replica_that_nobody_reaches_is_no_reason_to_wait(&hand).await;
        // Must be last, because it leaves db2 as the primary.
        routes::a_transaction_outlasts_a_switch_if_it_may_be_repeated(&hand).await;
    });
}

/// Applications write continuously through the library and the router.
#[test]
#[ignore = "needs root"]
fn applications_outlast_role_changes() {
    run("applications", agents::no_error_reaches_who_waits);
}
