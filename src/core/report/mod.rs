//! What the agent tells operators, load balancers and other agents.

pub mod agent_record;
pub(crate) mod dashboard;
pub(crate) mod display;
pub(crate) mod fleet;
pub mod health_checks;
pub mod status;
