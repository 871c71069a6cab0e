//! A headless Chromium in the network namespace of a test, driven through `driver.py`.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::lan::inside;
use crate::support::machine::Machine;
use crate::support::process::behind;
use crate::support::wait;

/// A wrapper with which the kernel kills a process when the test ends.
const ENDS_WITH_TEST: [&str; 4] = ["setpriv", "--pdeathsig", "KILL", "--"];

/// A wrapper whose end also ends all of Chromium's processes.
const OWN_PROCESSES: [&str; 5] = ["unshare", "--pid", "--mount-proc", "--kill-child", "--"];

/// A browser with one tab of a phone's size.
pub struct Browser {
    driver: Child,
    replies: BufReader<ChildStdout>,
    dir: TempDir,
}

impl Browser {
    /// Starts a browser that reaches `machine` and the rest of its network, and nothing else.
    pub fn beside(machine: &Machine) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut python = Command::new("/usr/bin/python3");
        python.args(["-c", include_str!("driver.py")]).arg(dir.path().join("profile"));
        python.env("PATH", std::env::var_os("PATH").unwrap());
        python.env("HOME", dir.path()).env("TMPDIR", dir.path());

        let router = machine.place.expect("a machine in a Lan").router;
        let in_network = inside(router, &behind(&OWN_PROCESSES, &python));
        let mut driver = behind(&ENDS_WITH_TEST, &in_network)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(dir.path().join("log")).unwrap())
            .spawn()
            .unwrap();
        let replies = BufReader::new(driver.stdout.take().unwrap());

        let mut browser = Self { driver, replies, dir };
        let phone = json!({ "width": 390, "height": 700, "deviceScaleFactor": 1, "mobile": true });
        browser.devtools("Emulation.setDeviceMetricsOverride", &phone);
        browser
    }

    /// Gives every page that is opened from now on the simulated clock of `clock.js`.
    pub fn with_simulated_clock(mut self) -> Self {
        let script = json!({ "source": include_str!("clock.js") });
        self.devtools("Page.addScriptToEvaluateOnNewDocument", &script);
        self
    }

    fn send(&mut self, command: &Value) -> Result<Value, Value> {
        let mut line = String::new();
        if writeln!(self.driver.stdin.as_mut().unwrap(), "{command}").is_ok() {
            self.replies.read_line(&mut line).unwrap();
        }
        let log = self.dir.path().join("log");
        assert!(!line.is_empty(), "the driver has ended:\n{}", fs::read_to_string(log).unwrap());
        wait::observed(command, &line);

        let mut reply: Value = serde_json::from_str(&line).unwrap();
        if reply.get("error").is_some() { Err(reply) } else { Ok(reply["value"].take()) }
    }

    #[track_caller]
    pub fn open(&mut self, url: &str) {
        self.send(&json!(["open", url])).unwrap();
    }

    /// Clicks the first element that a CSS selector matches, as a mouse does.
    #[track_caller]
    pub fn click(&mut self, selector: &str) {
        self.send(&json!(["click", selector])).unwrap();
    }

    /// Calls a method of the Chrome DevTools Protocol.
    #[track_caller]
    pub fn devtools(&mut self, method: &str, parameters: &Value) -> Value {
        self.send(&json!(["devtools", method, parameters])).unwrap()
    }

    /// Returns the value of a JavaScript expression, or an error if the page is being replaced.
    pub fn try_value(&mut self, expression: &str) -> Result<Value, Value> {
        self.send(&json!(["run", format!("return {expression}")]))
    }

    /// Returns the value of a JavaScript expression, and waits for it if it is a promise.
    #[track_caller]
    pub fn value(&mut self, expression: &str) -> Value {
        self.try_value(expression).unwrap()
    }

    /// Returns the value of an expression that is a string.
    #[track_caller]
    pub fn text(&mut self, expression: &str) -> String {
        self.value(expression).as_str().expect("a string").to_owned()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // At the end of its input, the driver closes the browser, which then stops writing to `dir`.
        drop(self.driver.stdin.take());
        let _ = self.driver.wait();
    }
}
