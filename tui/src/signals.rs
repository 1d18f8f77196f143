//! Signal handling for the dashboard.
//!
//! The terminal must be restored before a signal stops or ends the process, because the shell does not turn echo back
//! on.

use std::io;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The action that a signal requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignalAction {
    /// SIGINT or SIGQUIT.
    Interrupt,
    /// SIGTERM or SIGHUP.
    Terminate,
    /// SIGTSTP, for example from `kill -TSTP`. In raw mode, Ctrl-Z arrives as a key press instead.
    Suspend,
    /// SIGCONT. The shell may have changed the terminal settings while the process was stopped.
    Resume,
}

pub struct Signals {
    interrupt: Signal,
    quit: Signal,
    terminate: Signal,
    hangup: Signal,
    suspend: Signal,
    resume: Signal,
}

impl Signals {
    pub fn listen() -> io::Result<Signals> {
        let number = |signal: rustix::process::Signal| SignalKind::from_raw(signal.as_raw());
        Ok(Signals {
            interrupt: signal(SignalKind::interrupt())?,
            quit: signal(SignalKind::quit())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
            suspend: signal(number(rustix::process::Signal::TSTP))?,
            resume: signal(number(rustix::process::Signal::CONT))?,
        })
    }

    pub async fn next(&mut self) -> SignalAction {
        tokio::select! {
            _ = self.interrupt.recv() => SignalAction::Interrupt,
            _ = self.quit.recv() => SignalAction::Interrupt,
            _ = self.terminate.recv() => SignalAction::Terminate,
            _ = self.hangup.recv() => SignalAction::Terminate,
            _ = self.suspend.recv() => SignalAction::Suspend,
            _ = self.resume.recv() => SignalAction::Resume,
        }
    }
}

/// Stops this process until it receives SIGCONT.
pub fn stop_here() -> io::Result<()> {
    // Use SIGSTOP, because this process handles SIGTSTP itself. The shell sees an ordinary stopped job.
    Ok(rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::STOP)?)
}
