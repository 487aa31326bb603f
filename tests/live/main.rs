//! The agent on real servers: each test one of the conditions that the product exists for, with a client writing all
//! the while and both servers' `super_read_only` probed every 10 ms.
//!
//! In `lossless` the agents switch semi-sync on; a test begins when every replica acknowledges.

mod accounts;
mod backups;
mod bad_days;
mod balancers;
mod binlogs;
mod blocked_appliers;
mod busy;
mod channels;
mod crashes;
mod datasource;
mod durability;
mod ensemble;
mod frozen;
mod guard;
mod harness;
mod hooks;
mod hosts;
mod http;
mod large_data;
mod leaders;
mod leaving;
mod losses;
mod networks;
mod operator;
mod outages;
mod partitions;
mod peers;
mod readiness;
mod readme;
mod rejoin;
mod repairs;
mod replicas;
mod restarts;
mod rewinds;
mod rooms;
mod security;
mod shut_out;
mod state_files;
mod storage;
mod switches;
mod terms;
mod unfit;
mod units;
mod unmanaged;
