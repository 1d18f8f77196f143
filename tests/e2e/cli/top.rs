//! `dcache top` on a real terminal: restoring the terminal on exit, job control, and recording and replay.

mod incidents;

use dcache_harness::{Home, Local, Process, run, send, wait_until};
use std::io::Write;
use std::path::PathBuf;
use std::process::Stdio;

/// A `dcache top` process on a terminal created by `script`, which records the terminal's output in a file.
struct Screen {
    shell: Process,
    shown: PathBuf,
}

impl Screen {
    /// Starts the dashboard. After it exits, the shell prints its exit code and the terminal settings.
    fn open(home: &Home, args: &str) -> Screen {
        let shown = home.path().join("screen");
        // Output from a previous run would be mistaken for this run's.
        let _ = std::fs::remove_file(&shown);
        let line = format!("stty cols 120 rows 40; '{}' top {args}; echo left $?; stty -a", dcache_harness::binary());
        let mut command = home.program("script");
        command.args(["--quiet", "--flush", "--return", "--command", &line]).arg(&shown);
        // Keep stdin open, or `script` would close the terminal.
        let shell = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        Screen { shell: Process(shell), shown }
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.shown).unwrap_or_default()).into_owned()
    }

    /// Returns the text that the terminal shows now.
    fn frame(&self) -> String {
        let mut terminal = vt100::Parser::new(40.try_into().unwrap(), 120.try_into().unwrap(), 0);
        terminal.process(&std::fs::read(&self.shown).unwrap_or_default());
        terminal.screen().rows(0, 120).collect::<Vec<_>>().join("\n")
    }

    /// Types `keys`, and waits until the screen shows each of `texts`.
    fn press(&self, keys: &str, texts: &[&str]) {
        self.press_without(keys, texts, &[]);
    }

    /// Like [`Screen::press`], and the same frame must show none of `absent`. A frame arrives in pieces, so a check
    /// after the wait could see the rest of the previous one.
    fn press_without(&self, keys: &str, texts: &[&str], absent: &[&str]) {
        self.shell.0.stdin.as_ref().unwrap().write_all(keys.as_bytes()).unwrap();

        wait_until(&format!("{keys:?} shows {texts:?} without {absent:?}"), || {
            let frame = self.frame();
            let shows = |text: &&str| frame.contains(text);
            (texts.iter().all(shows) && !absent.iter().any(shows)).then_some(())
        });
    }

    /// Runs `stty` with `args` on the dashboard's terminal and returns its output.
    fn stty(&self, args: &[&str]) -> String {
        let terminal = std::fs::read_link(format!("/proc/{}/fd/0", self.top())).unwrap();
        let outcome = run(std::process::Command::new("stty").arg("-F").arg(terminal).args(args));
        assert_eq!(outcome.code, 0, "{outcome:?}");
        outcome.text().into()
    }

    /// Returns the pid of the dashboard, which is a child of the shell that `script` runs.
    fn top(&self) -> u32 {
        let children = |pid: u32| -> Vec<u32> {
            let listed = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
            listed.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
        };
        let is_top = |pid: &u32| {
            let args = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            args.split(|byte| *byte == 0).nth(1) == Some(b"top")
        };
        wait_until("the dashboard runs", || children(self.shell.id()).into_iter().flat_map(children).find(is_top))
    }
}

#[allow(clippy::print_stderr)]
impl Drop for Screen {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.frame());
        }
    }
}

#[test]
fn terminal_is_restored_after_any_exit_signal() {
    let home = Home::new();
    let _local = Local::start(&home, "ended", 1);
    for (signal, code) in [("INT", 130), ("QUIT", 130), ("TERM", 143), ("HUP", 143)] {
        let screen = Screen::open(&home, "");
        wait_until("the dashboard is drawn", || screen.text().contains("HEALTHY").then_some(()));
        send(signal, screen.top());
        let text = wait_until("the shell continues", || Some(screen.text()).filter(|text| text.contains("iexten")));
        let after = text.rsplit("left ").next().unwrap();
        assert!(after.starts_with(&code.to_string()), "{signal}: {after}");
        assert!(after.contains(" echo ") && after.contains(" icanon "), "{signal}: {after}");
    }
}

#[test]
fn dashboard_suspends_and_resumes() {
    let home = Home::new();
    let _local = Local::start(&home, "stopped", 1);
    let screen = Screen::open(&home, "");
    wait_until("the dashboard is drawn", || screen.text().contains("HEALTHY").then_some(()));
    let top = screen.top();
    let state = || {
        let stat = std::fs::read_to_string(format!("/proc/{top}/stat")).unwrap_or_default();
        stat.rsplit(')').next().unwrap_or_default().trim().chars().next()
    };
    for signal in ["TSTP", "STOP"] {
        send(signal, top);
        wait_until("it is stopped", || (state() == Some('T')).then_some(()));
        // Reset the terminal mode, as a shell does when a job is suspended.
        screen.stty(&["icanon", "echo"]);
        let before = screen.text().matches("HEALTHY").count();
        send("CONT", top);
        wait_until("it draws again", || (screen.text().matches("HEALTHY").count() > before).then_some(()));
        wait_until("the terminal is in raw mode again", || screen.stty(&["-a"]).contains("-icanon").then_some(()));
    }
    send("TERM", top);
}

#[test]
fn recording_replays_without_the_cluster() {
    let home = Home::new();
    let file = home.path().join("night.ndjson");
    let record = |home: &Home| {
        let mut command = home.dcache();
        command.args(["top", "--record"]).arg(&file).args(["--refresh", "200ms"]);
        command
    };
    {
        let _local = Local::start(&home, "recorded", 1);
        let mut recorder = Process(record(&home).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        let polls = || std::fs::read_to_string(&file).unwrap_or_default().matches("\"healthy\"").count();
        wait_until("some polls are recorded", || (polls() >= 3).then_some(()));
        send("INT", recorder.id());
        assert_eq!(recorder.wait(), 130);
        let refused = run(&mut record(&home));
        assert!(
            refused.code == 1 && refused.stderr.contains("night.ndjson"),
            "the file is not overwritten: {refused:?}"
        );
    }
    let mut screen = Screen::open(&home, &format!("--replay '{}' --speed 0.1 --screen nodes", file.display()));
    screen.press("", &["RECORDED", "HEALTHY", "n1"]);
    screen.shell.0.stdin.take().unwrap().write_all(b"q").unwrap();
    wait_until("the dashboard exits", || screen.text().contains("left 0").then_some(()));
}
