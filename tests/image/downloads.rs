//! The build's downloads continue after an interruption.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::process::Command;
use std::thread;

use crate::files::{Board, must, project};

#[test]
fn interrupted_download_is_resumed() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/base", listener.local_addr().unwrap());
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten().take(2) {
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let request: String = lines.take_while(|line| !line.is_empty()).collect();
            let response = match request.contains("bytes=3-") {
                true => "206 Partial\r\nContent-Range: bytes 3-5/6\r\nContent-Length: 3\r\n\r\ndef",
                false => "200 OK\r\nContent-Length: 6\r\n\r\nabc",
            };
            write!(stream, "HTTP/1.1 {response}").unwrap();
        }
    });
    let pc = Board::new();
    let line = r#". "$0"; download "$1" "$2" "$(printf abcdef | sha256 /dev/stdin)" stop"#;
    let mut command = Command::new("sh");
    command.env_clear().args(["-ec", line]).arg(project("packaging/common.sh"));
    must(command.arg(url).arg(pc.path("base")));
    assert_eq!(pc.read("base"), "abcdef");
}
