//! Tests the agent on real servers, one failure condition per test. A client writes throughout, and a probe reads each
//! server's `super_read_only` every 10 ms.
//!
//! In `lossless` mode the agents enable semi-sync, and a test begins once every replica acknowledges.

mod accounts;
mod backlog;
mod backups;
mod balancers;
mod binlogs;
mod blocked_appliers;
mod busy;
mod channels;
mod crashes;
mod dashboard;
mod datasource;
mod drains;
mod durability;
mod durability_settings;
mod eligibility;
mod ensemble;
mod eviction;
mod frozen;
mod guard;
mod harness;
mod history;
mod hooks;
mod hostile_clients;
mod hosts;
mod http;
mod init;
mod large_data;
mod leaders;
mod leaving;
mod losses;
mod misconfiguration;
mod networks;
mod non_sync;
mod operator;
mod outages;
mod partitions;
mod peers;
mod readiness;
mod readme;
mod rehearsals;
mod rejoin;
mod repairs;
mod replicas;
mod restarts;
mod rewinds;
mod security;
mod state_files;
mod storage;
mod switchovers;
mod takeover;
mod units;
mod unmanaged;
mod zones;
