//! Commands that read and write keys.

pub mod import_check;
pub mod invalidate;
pub mod key_value;
pub mod scan;
