//! Routes rows to their shards' leaders (`distributor`), and receives rows from other nodes (`receive`).

pub(crate) mod attempt;
mod by_id;
pub mod distributor;
mod gather;
mod parts;
pub(crate) mod receive;
pub(crate) mod route;
pub mod rows;
