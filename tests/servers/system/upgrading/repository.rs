//! A web server on the hosts' network that serves an apt repository and a mirror of K3s' releases.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::thread;

use k3s_server::k3s::release::{Architecture, Checksum};
use nix::sched::{CloneFlags, setns};
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use crate::system::host::Host;

pub fn checksum(bytes: impl AsRef<[u8]>) -> String {
    Checksum::from(Sha256::new_with_prefix(bytes)).to_string()
}

fn control(name: &str, version: u32) -> String {
    format!(
        "Package: {name}\nVersion: {version}\nArchitecture: all\n\
         Maintainer: a test <a@test.invalid>\nDescription: a test\n"
    )
}

/// Builds a package with these maintainer scripts. It is large enough to be sent in several chunks.
pub fn package(name: &str, version: u32, scripts: &[(&str, &str)]) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let (tree, file) = (dir.path().join("tree"), dir.path().join("package.deb"));
    fs::create_dir_all(tree.join("DEBIAN")).unwrap();
    fs::create_dir_all(tree.join("opt")).unwrap();
    fs::write(tree.join("DEBIAN/control"), control(name, version)).unwrap();
    fs::write(tree.join("opt").join(name), format!("{version}\n").repeat(300_000)).unwrap();
    for (script, lines) in scripts {
        let path = tree.join("DEBIAN").join(script);
        fs::write(&path, format!("#!/bin/sh\nset -e\n{lines}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let mut build = Command::new("dpkg-deb");
    let built = build.args(["--root-owner-group", "-Znone", "-b"]).args([&tree, &file]).output();
    let built = built.unwrap();
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    fs::read(file).unwrap()
}

/// An apt repository on the lab's network.
pub struct Repository {
    pub url: String,
    files: TempDir,
}

impl Repository {
    /// Starts an unsigned repository, and makes it the only apt source of every host.
    pub fn of(hosts: &[Host]) -> Self {
        let repository = Self::unknown_to(hosts);
        let line = format!("deb [trusted=yes] {}/ ./\n", repository.url);
        hosts.iter().for_each(|host| host.write("/etc/apt/sources.list", &line));
        repository
    }

    /// Starts the server at the first host's address, where it stays reachable while that host is
    /// off. The hosts are left without any apt source.
    pub fn unknown_to(hosts: &[Host]) -> Self {
        let files = tempfile::tempdir().unwrap();
        let (root, parts) = (files.path().to_owned(), hosts[0].parts.clone());
        let (sender, address) = mpsc::channel();
        thread::spawn(move || {
            let network = File::open(format!("/proc/{}/ns/net", parts.network)).unwrap();
            setns(network, CloneFlags::CLONE_NEWNET).unwrap();
            let listener = TcpListener::bind((parts.address.as_str(), 0)).unwrap();
            sender.send(listener.local_addr().unwrap()).unwrap();
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
                let path = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or("/");
                // The server also acts as the proxy for one name.
                let path = path.trim_start_matches("http://system.invalid");
                let body = fs::read(root.join(path[1..].replace("%2B", "+")));
                let status = if body.is_ok() { "200 OK" } else { "404 Not Found" };
                let body = body.unwrap_or_default();
                let length = body.len();
                let head = format!(
                    "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n"
                );
                let _ = stream.write_all(&[head.as_bytes(), &body].concat());
            }
        });
        let url = format!("http://{}", address.recv().unwrap());
        for host in hosts {
            host.shell("rm -rf /etc/apt/sources.list /etc/apt/sources.list.d/*");
            host.write("/etc/apt/apt.conf", "Acquire::http::Pipeline-Depth 0;\n");
        }
        Self { url, files }
    }

    /// Returns the directory that is served.
    pub fn directory(&self) -> &Path {
        self.files.path()
    }

    pub fn put(&self, path: &str, bytes: impl AsRef<[u8]>) {
        let path = self.files.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }

    /// Makes this the repository's only package.
    pub fn publish(&self, name: &str, version: u32, scripts: &[(&str, &str)]) {
        let (bytes, file) = (package(name, version, scripts), format!("{name}_{version}.deb"));
        let (control, length, checksum) = (control(name, version), bytes.len(), checksum(&bytes));
        self.put(&file, bytes);
        self.put(
            "Packages",
            format!("{control}Filename: {file}\nSize: {length}\nSHA256: {checksum}\n"),
        );
    }

    /// Adds a release of K3s.
    pub fn release(&self, version: &str, program: &str) {
        let own = Architecture::own().unwrap();
        self.put(&format!("{version}/{}", own.file), program);
        let line = format!("{}  {}\n", checksum(program), own.file);
        self.put(&format!("{version}/sha256sum-{}.txt", own.name), line);
    }
}
