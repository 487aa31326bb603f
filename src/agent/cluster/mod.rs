//! The ZooKeeper session and the tasks that run on it. None of them needs MySQL.

mod acl;
mod admission;
pub mod coordination;
pub mod renewal;
