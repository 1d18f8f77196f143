//! A router builder that records each route's required role and audit event.
//!
//! This is the only way to add a route to the control API, so no route can be left unauthenticated or unaudited by
//! accident.

use super::{access, body};
use crate::cluster::Cluster;
use axum::Router;
use axum::extract::Request;
use axum::handler::Handler;
use axum::middleware::{Next, from_fn};
use axum::routing::{MethodRouter, delete, get, post, put};
use dcache_protocol::Role;
use std::any::type_name_of_val;
use std::sync::Arc;

/// One route of the control API: a method and a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HttpRoute {
    /// The HTTP method, in upper case.
    pub method: &'static str,
    /// The path pattern. A segment in braces matches any text.
    pub path: &'static str,
    /// The minimum role, or `None` if the route is open to everyone, including remote callers.
    pub needs: Option<Role>,
    /// The name of the audit event that the route records, or `None` if it records none.
    pub event: Option<&'static str>,
    /// The Rust path of the handler, from whose source the OpenAPI description is generated.
    pub handler: &'static str,
}

#[derive(Default)]
pub struct Routes {
    router: Router<Arc<Cluster>>,
    list: Vec<HttpRoute>,
}

type RouterState = Arc<Cluster>;

impl Routes {
    /// Adds a `GET` route that requires no authentication.
    pub fn open<T: 'static>(mut self, path: &'static str, handler: impl Handler<T, RouterState>) -> Routes {
        self.list.push(HttpRoute {
            method: "GET",
            path,
            needs: None,
            event: None,
            handler: type_name_of_val(&handler),
        });
        Routes { router: self.router.route(path, get(handler)), ..self }
    }

    pub fn get<T: 'static>(self, needs: Role, path: &'static str, handler: impl Handler<T, RouterState>) -> Routes {
        self.with("GET", needs, path, None, type_name_of_val(&handler), get(handler))
    }

    /// Adds a `POST` route that records no audit event, typically a query that does not fit in a URL.
    pub fn query<T: 'static>(self, needs: Role, path: &'static str, handler: impl Handler<T, RouterState>) -> Routes {
        self.with("POST", needs, path, None, type_name_of_val(&handler), post(handler))
    }

    pub fn post<T: 'static>(
        self,
        needs: Role,
        path: &'static str,
        event: &'static str,
        handler: impl Handler<T, RouterState>,
    ) -> Routes {
        self.with("POST", needs, path, Some(event), type_name_of_val(&handler), post(handler))
    }

    pub fn put<T: 'static>(
        self,
        needs: Role,
        path: &'static str,
        event: &'static str,
        handler: impl Handler<T, RouterState>,
    ) -> Routes {
        self.with("PUT", needs, path, Some(event), type_name_of_val(&handler), put(handler))
    }

    pub fn delete<T: 'static>(
        self,
        needs: Role,
        path: &'static str,
        event: &'static str,
        handler: impl Handler<T, RouterState>,
    ) -> Routes {
        self.with("DELETE", needs, path, Some(event), type_name_of_val(&handler), delete(handler))
    }

    fn with(
        mut self,
        method: &'static str,
        needs: Role,
        path: &'static str,
        event: Option<&'static str>,
        handler_name: &'static str,
        handler: MethodRouter<RouterState>,
    ) -> Routes {
        let route = HttpRoute { method, path, needs: Some(needs), event, handler: handler_name };
        self.list.push(route);
        let guard = from_fn(move |request: Request, next: Next| access::guard(route, needs, request, next));
        // The guard runs first, so that an unauthorized caller cannot use up the budget for bodies.
        let handler = handler.route_layer(from_fn(body::admit)).route_layer(guard);
        Routes { router: self.router.route(path, handler), ..self }
    }

    pub fn merge(mut self, other: Routes) -> Routes {
        self.list.extend(other.list);
        Routes { router: self.router.merge(other.router), ..self }
    }

    pub fn list(self) -> Vec<HttpRoute> {
        self.list
    }

    pub fn router(self) -> Router<Arc<Cluster>> {
        self.router
    }
}
