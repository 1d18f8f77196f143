//! Operating system interfaces: process information, clocks, threads, timers, sockets and paths.

pub(crate) mod exemption;
pub mod os;
pub mod paths;
pub mod process;
pub mod sockets;
pub mod tasks;
pub mod threads;
pub mod waker;
pub mod xdg;

pub use dcache_allocator as allocator;
pub use dcache_timers as timers;
