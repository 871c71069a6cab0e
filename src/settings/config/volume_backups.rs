//! Parses the key `volume-backups`.

use std::path::PathBuf;

use super::primitives::ParseProblem;

/// A value of `volume-backups`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeBackups {
    /// No backups are scheduled.
    Off,
    /// Volumes are copied to another server. `volume enable` may add a second target.
    On,
    /// Volumes are also copied to the bucket of `etcd-s3`.
    S3,
    /// Volumes are also copied to a directory of a server.
    Disk { server: String, path: PathBuf },
}

impl VolumeBackups {
    /// Parses a boolean, `s3` or `SERVER:PATH`.
    pub fn parse(text: &str) -> Result<Self, ParseProblem> {
        match (&*text.to_ascii_lowercase(), text.split_once(':')) {
            ("false" | "no" | "off", _) => Ok(Self::Off),
            ("true" | "yes" | "on", _) => Ok(Self::On),
            ("s3", _) => Ok(Self::S3),
            // The second slash is that of a URL, such as s3://bucket.
            (_, Some((server, path)))
                if !server.is_empty() && path.starts_with('/') && !path.starts_with("//") =>
            {
                Ok(Self::Disk { server: server.to_owned(), path: path.into() })
            }
            _ => Err(ParseProblem::new(
                "is not a target of volume backups",
                "true, false, s3, or SERVER:PATH such as pi-1:/mnt/usb/volumes",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_or_a_path_without_its_server_is_refused() {
        assert_eq!(VolumeBackups::parse("S3"), Ok(VolumeBackups::S3));
        assert!(matches!(VolumeBackups::parse("pi-1:/mnt"), Ok(VolumeBackups::Disk { .. })));
        for text in ["s3://bucket", "/mnt/usb", ":/mnt", "pi-1:usb", "6h"] {
            assert!(VolumeBackups::parse(text).is_err(), "{text}");
        }
    }
}
