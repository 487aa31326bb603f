//! What the agent tells operators, load balancers and other agents.

pub mod agent_record;
pub mod dashboard;
pub mod display;
pub mod fleet;
pub mod health_checks;
pub mod idle;
pub mod status;
