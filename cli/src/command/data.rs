//! Commands that read and write keys.

pub mod invalidate;
pub mod key_value;
pub mod scan;
