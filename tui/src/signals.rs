//! Signals from outside. Each of them must find the terminal given back: a shell does not switch the echo on again.

use std::io;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// What a signal asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignalAction {
    /// SIGINT, SIGQUIT.
    Interrupt,
    /// SIGTERM, SIGHUP.
    Terminate,
    /// SIGTSTP, as from `kill -TSTP`; Ctrl-Z is a key here.
    Suspend,
    /// SIGCONT after whatever stopped the process: the terminal may be as the shell left it.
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

/// Stops this process until it is told to go on.
pub fn stop_here() -> io::Result<()> {
    // SIGSTOP, which no handler of ours takes; the shell sees the same as after Ctrl-Z elsewhere.
    Ok(rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::STOP)?)
}
