//! Checks the bucket and the prefix in a URL.

use crate::location::{Location, Parsed};

/// End of the names of buckets in S3 Express One Zone (docs.aws.amazon.com "Directory bucket naming rules").
const EXPRESS_SUFFIX: &str = "--x-s3";

/// Says what the name of a bucket must be, if it is not.
pub(crate) type NameCheck = fn(&str) -> Result<(), &'static str>;

/// The rules for all names.
pub(crate) fn check_name(name: &str) -> Result<(), &'static str> {
    if name.starts_with('-') || name.ends_with('-') {
        Err("the bucket name must not begin or end with '-'")
    } else if name.ends_with(EXPRESS_SUFFIX) {
        Err("directory buckets of S3 Express are not supported; copy the model to a general purpose bucket")
    } else {
        Ok(())
    }
}

/// `BUCKET/PREFIX` in what follows the colon of a scheme.
pub(crate) fn after_scheme(rest: &str) -> Parsed {
    if rest.starts_with("////") {
        return Err("there are too many slashes before the bucket");
    }
    Ok(Location::in_bucket(rest.trim_start_matches('/')))
}

/// The location, if its parts can be used.
pub(crate) fn checked(location: Parsed, check_bucket: NameCheck) -> Parsed {
    let location = location?;
    check_bucket(&location.bucket)?;
    if location.prefix.starts_with('/') {
        return Err("there is a second slash after the bucket");
    }
    if location.prefix.contains(char::is_control) {
        return Err("it contains a line break or another control character");
    }
    Ok(location)
}
