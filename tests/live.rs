//! The agent on real servers: each test one of the conditions that the product exists for, with a client writing all
//! the while and both servers' `super_read_only` probed every 10 ms.
//!
//! In `lossless` the agents switch semi-sync on; a test begins when every replica acknowledges.

mod live_cases {
    pub(crate) mod accounts;
    pub(crate) mod backups;
    pub(crate) mod bad_days;
    pub(crate) mod balancers;
    pub(crate) mod binlogs;
    pub(crate) mod blocked_appliers;
    pub(crate) mod busy;
    pub(crate) mod channels;
    pub(crate) mod crashes;
    pub(crate) mod durability;
    pub(crate) mod ensemble;
    pub(crate) mod frozen;
    pub(crate) mod guard;
    pub(crate) mod hooks;
    pub(crate) mod hosts;
    pub(crate) mod http;
    pub(crate) mod large_data;
    pub(crate) mod leaders;
    pub(crate) mod leaving;
    pub(crate) mod losses;
    pub(crate) mod networks;
    pub(crate) mod operator;
    pub(crate) mod outages;
    pub(crate) mod partitions;
    pub(crate) mod peers;
    pub(crate) mod readiness;
    pub(crate) mod readme;
    pub(crate) mod rejoin;
    pub(crate) mod repairs;
    pub(crate) mod replicas;
    pub(crate) mod restarts;
    pub(crate) mod rewinds;
    pub(crate) mod rooms;
    pub(crate) mod security;
    pub(crate) mod shut_out;
    pub(crate) mod state_files;
    pub(crate) mod storage;
    pub(crate) mod switches;
    pub(crate) mod terms;
    pub(crate) mod unfit;
    pub(crate) mod units;
    pub(crate) mod unmanaged;
}
mod scene;
mod support;
