//! Commands that read and write keys.

mod collection;
pub mod exec;
pub mod import_check;
pub mod invalidate;
pub mod key_value;
mod reply;
pub mod scan;
