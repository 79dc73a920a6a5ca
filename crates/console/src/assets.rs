//! The style sheets, the script and the icon, which are compiled into the binary.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::LazyLock,
};

use axum::{
    http::header::{CACHE_CONTROL, CONTENT_TYPE},
    response::{IntoResponse as _, Response},
};

const FOLDER: &str = "/console/assets/";
/// The name, the media type and the content of each file.
const FILES: [(&str, &str, &str); 4] = [
    ("chart.css", "text/css", tidelog_chart::CHART_CSS),
    ("console.css", "text/css", include_str!("../assets/console.css")),
    ("console.js", "text/javascript", include_str!("../assets/console.js")),
    ("icon.svg", "image/svg+xml", include_str!("../assets/icon.svg")),
];

/// Returns a file's URL. It changes with the files, so browsers may cache them.
pub(crate) fn url(name: &str) -> String {
    static HASH: LazyLock<u64> =
        LazyLock::new(|| BuildHasherDefault::<DefaultHasher>::default().hash_one(FILES));
    format!("{FOLDER}{name}?{:x}", *HASH)
}

/// Returns the file at `path`, if there is one.
pub(crate) fn response(path: &str) -> Option<Response> {
    let name = path.strip_prefix(FOLDER)?;
    let (_, media_type, content) = FILES.into_iter().find(|file| file.0 == name)?;
    Some(([(CONTENT_TYPE, media_type), (CACHE_CONTROL, "max-age=86400")], content).into_response())
}
