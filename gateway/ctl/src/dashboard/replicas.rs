//! The dashboard proxy's responses when it stands for several replicas, and its tap.

use std::convert::Infallible;

use axum::Json;
use axum::body::Body;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use serde_json::json;

use crate::AdminClientError;
use crate::fleet::{self, Fleet};

pub(super) async fn respond(
    fleet: &Fleet,
    method: &Method,
    target: &str,
    body: &[u8],
) -> Result<Response, AdminClientError> {
    let path = target.split('?').next().unwrap_or_default();
    let response = match *method {
        Method::POST => change(fleet, path, body).await,
        _ => read(fleet, path, target).await,
    };
    match response {
        // The page tells a feature that is off from other errors by the status code.
        Err(AdminClientError::Refused {
            code,
            reason,
            message,
        }) => Ok(failure(code, &reason, &message)),
        other => other,
    }
}

async fn read(fleet: &Fleet, path: &str, target: &str) -> Result<Response, AdminClientError> {
    if path == "/admin/v1/tap" {
        let lines = futures_util::stream::unfold(fleet.tap(target).await?, |mut lines| async {
            let line = lines.next().await.ok()?;
            Some((Ok::<_, Infallible>(format!("{line}\n")), lines))
        });
        let headers = [(header::CONTENT_TYPE, "application/x-ndjson")];
        return Ok((headers, Body::from_stream(lines)).into_response());
    }
    if path == "/admin/v1/status" {
        let health = crate::status::read(fleet).await?;
        return Ok(Json(json!(health)).into_response());
    }
    if fleet::is_fleet_read(target) {
        return Ok(Json(fleet.read(target).await?).into_response());
    }
    Ok(fleet.find(target).await?.map(Body::new))
}

async fn change(fleet: &Fleet, path: &str, body: &[u8]) -> Result<Response, AdminClientError> {
    let Ok(body) = serde_json::from_slice(body) else {
        let message = "the request body is not JSON";
        return Ok(failure(StatusCode::BAD_REQUEST, "BadRequest", message));
    };
    let status = fleet.post(path, &body).await?;
    let code = fleet::ensure_complete(&status).map_or(StatusCode::BAD_GATEWAY, |()| StatusCode::OK);
    Ok((code, Json(status)).into_response())
}

fn failure(code: StatusCode, reason: &str, message: &str) -> Response {
    let status = json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "reason": reason, "message": message, "code": code.as_u16(),
    });
    (code, Json(status)).into_response()
}
