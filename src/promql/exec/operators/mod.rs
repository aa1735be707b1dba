//! Binary operators: per sample (`binary`), with vector matching (`join`), and set operators (`set`).

pub mod binary;
pub mod join;
pub mod set;
