//! SIGINT, SIGTERM and SIGHUP for commands that have something to say or to stop before they end. Any other command just ends by them.

use crate::error::Result;
use crate::exit::Exit;
use crate::os::is_signal_ignored;
use anyhow::Context as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Whether the command that runs listens to signals itself.
static IS_HANDLED: AtomicBool = AtomicBool::new(false);

/// The signals, listened to instead of ending this process.
pub struct CliSignals {
    interrupt: Signal,
    terminate: Signal,
    /// The terminal was closed; none where `nohup` says that it does not matter.
    hangup: Option<Signal>,
}

impl CliSignals {
    pub fn listen() -> Result<CliSignals> {
        leave_to_command();
        CliSignals::new()
    }

    fn new() -> Result<CliSignals> {
        let interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
        let terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
        let hangup = match is_signal_ignored(SignalKind::hangup().as_raw_value()) {
            true => None,
            false => Some(signal(SignalKind::hangup()).context("cannot listen for SIGHUP")?),
        };
        Ok(CliSignals { interrupt, terminate, hangup })
    }

    /// The next signal, as the exit code of a command that it ends.
    pub async fn next(&mut self) -> Exit {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.interrupt.recv() => Exit::Interrupted,
            _ = self.terminate.recv() => Exit::Terminated,
            _ = hangup => Exit::Terminated,
        }
    }
}

/// The command that runs listens to signals in its own way.
pub fn leave_to_command() {
    IS_HANDLED.store(true, Relaxed);
}

/// Sees to it that signals end process 1 too, as the only process of a container is: the kernel spares it those that it does not
/// handle. They find it whatever it waits for, so they have a thread.
pub fn end_first_process() -> Result<()> {
    if std::process::id() != 1 {
        return Ok(());
    }
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot make a runtime")?;
    let mut signals = {
        let _inside = runtime.enter();
        CliSignals::new()?
    };
    std::thread::spawn(move || {
        runtime.block_on(async {
            loop {
                let exit = signals.next().await;
                if !IS_HANDLED.load(Relaxed) {
                    std::process::exit(exit.code().into());
                }
            }
        });
    });
    Ok(())
}
