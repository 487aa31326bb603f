//! The ZooKeeper session and the tasks that run on it. None of them needs MySQL.

mod acl;
pub mod coordination;
pub mod renewal;
