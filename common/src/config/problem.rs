//! Configuration errors.

use std::fmt;
use std::path::PathBuf;

/// One error in a configuration file.
#[derive(Debug, PartialEq, Eq)]
pub struct Problem {
    /// The 1-based line number, if the problem has one.
    pub line: Option<usize>,
    /// What is wrong and what to do.
    pub text: String,
}

/// An invalid configuration file, with every problem found. They are displayed one per line.
#[derive(Debug)]
pub struct ConfigError {
    pub path: PathBuf,
    /// Never empty.
    pub problems: Vec<Problem>,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, problem) in self.problems.iter().enumerate() {
            if i > 0 {
                writeln!(f)?;
            }
            write!(f, "{}", self.path.display())?;
            if let Some(line) = problem.line {
                write!(f, ":{line}")?;
            }
            write!(f, ": {}", problem.text)?;
        }
        Ok(())
    }
}

impl std::error::Error for ConfigError {}

/// The line (from 1) of the byte at `offset`.
pub(super) fn line_of(text: &str, offset: usize) -> usize {
    text.as_bytes().iter().take(offset).filter(|byte| **byte == b'\n').count() + 1
}
