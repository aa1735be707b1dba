//! Routes rows to their shards' leaders (`distributor`), and receives rows from other nodes (`receive`).

pub mod attempt;
pub mod distributor;
pub mod receive;
pub mod route;
pub mod rows;
