//! Operating system interfaces: process information, clocks, threads, timers and sockets.

pub(crate) mod exemption;
pub mod os;
pub mod process;
pub mod sockets;
pub mod tasks;
pub mod threads;
pub mod waker;

pub use dcache_allocator as allocator;
pub use dcache_timers as timers;
