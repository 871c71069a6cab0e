//! An S3 endpoint on loopback that accepts one multipart upload and discards it.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;

const LIST: &str = "<ListBucketResult><MaxKeys>1000</MaxKeys></ListBucketResult>";
const CREATED: &str =
    "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>";
const COMPLETED: &str = "<CompleteMultipartUploadResult><Location>l</Location><Bucket>b</Bucket>\
    <Key>k</Key><ETag>1</ETag></CompleteMultipartUploadResult>";

pub struct S3Sink<T> {
    pub address: SocketAddr,
    started: mpsc::Receiver<T>,
}

impl<T: Send + 'static> S3Sink<T> {
    /// Starts the endpoint. It calls `on_upload` just before the client begins to send parts.
    pub fn start(on_upload: impl Fn() -> T + Send + 'static) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let (address, (sender, started)) = (listener.local_addr()?, mpsc::channel());
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // The client reports a failed request.
                drop(respond(&stream, || drop(sender.send(on_upload()))));
            }
        });
        Ok(Self { address, started })
    }

    /// Returns the result of `on_upload`.
    pub fn upload_started(&self) -> Result<T, &'static str> {
        self.started.try_recv().map_err(|_| "no multipart upload began; use more than 5 megabytes")
    }
}

fn respond(mut stream: &TcpStream, on_upload: impl Fn()) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|it| !it.is_empty()).map(|it| it.to_lowercase()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    io::copy(&mut reader.take(length.unwrap_or(0)), &mut io::sink())?;
    let body = match head.first().and_then(|line| line.split_once(' ')) {
        Some(("get", _)) => LIST,
        Some(("post", target)) if target.contains("uploadid=") => COMPLETED,
        Some(("post", _)) => {
            on_upload();
            CREATED
        }
        _ => "",
    };
    let head = "HTTP/1.1 200 OK\r\nETag: 1\r\nConnection: close\r\nContent-Length:";
    write!(stream, "{head} {}\r\n\r\n{body}", body.len())
}
