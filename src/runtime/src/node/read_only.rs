//! A directory as a [`Directory`] that refuses every change. Its operations block, so their futures are ready at once.

use std::fs;
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::path::PathBuf;

use async_trait::async_trait;
use generation_env::disk::{Directory, File, Open, OpenFile, ReadBytes, Reading};

#[derive(Clone)]
pub(super) struct ReadOnly(pub(super) PathBuf);

struct ReadOnlyFile(fs::File);

fn refused() -> io::Result<()> {
    Err(ErrorKind::ReadOnlyFilesystem.into())
}

#[async_trait(?Send)]
impl Directory for ReadOnly {
    async fn list(&self, directory: &str) -> io::Result<Vec<String>> {
        match fs::read_dir(self.0.join(directory)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries?
                .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
                .collect(),
        }
    }

    async fn open(&self, path: &str, how: Open) -> io::Result<File> {
        let path = self.0.join(path);
        if how != Open::Read {
            rustix::fs::access(&path, rustix::fs::Access::WRITE_OK)?;
        }
        Ok(File::new(ReadOnlyFile(fs::File::open(path)?)))
    }

    async fn create_directory(&self, _: &str) -> io::Result<()> {
        refused()
    }

    async fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        refused()
    }

    async fn remove(&self, _: &str) -> io::Result<()> {
        refused()
    }

    async fn sync_directory(&self, _: &str) -> io::Result<()> {
        refused()
    }

    fn available_bytes(&self) -> io::Result<u64> {
        let nearest = self.0.ancestors().find(|path| path.exists());
        let stat = rustix::fs::statvfs(nearest.unwrap_or(".".as_ref()))?;
        Ok(stat.f_bavail * stat.f_frsize)
    }
}

#[async_trait(?Send)]
impl OpenFile for ReadOnlyFile {
    async fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, len: usize) -> Reading<'_> {
        Box::pin(async move {
            let mut file = &self.0;
            let mut bytes = Vec::with_capacity(len);
            file.seek(SeekFrom::Start(offset))?;
            file.take(len as u64).read_to_end(&mut bytes)?;
            Ok(ReadBytes::new(bytes))
        })
    }

    async fn allocate(&self, _: u64) -> io::Result<()> {
        refused()
    }

    async fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        refused()
    }

    async fn sync_data(&self) -> io::Result<()> {
        refused()
    }
}
