//! The operating system: process facts and clocks, threads, timers, sockets and paths.

pub mod memory_limit;
pub mod paths;
pub mod process;
pub mod sockets;
pub mod threads;
pub mod waker;

pub use dcache_timers as timers;
