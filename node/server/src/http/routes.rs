//! Routes of the control API with the role that each needs, and what the audit log calls a change. There is no other way to add one, so none can
//! be open or unseen by oversight.

use super::access;
use crate::cluster::Cluster;
use axum::Router;
use axum::extract::Request;
use axum::handler::Handler;
use axum::middleware::{Next, from_fn};
use axum::routing::{MethodRouter, delete, get, post, put};
use dcache_protocol::Role;
use std::sync::Arc;

/// One method of one path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HttpRoute {
    pub method: &'static str,
    /// Parts in braces stand for any text.
    pub path: &'static str,
    /// None: anybody is answered, also on other machines.
    pub needs: Option<Role>,
    /// What the audit log calls it; none: it changes nothing.
    pub event: Option<&'static str>,
}

#[derive(Default)]
pub struct Routes {
    router: Router<Arc<Cluster>>,
    list: Vec<HttpRoute>,
}

type RouterState = Arc<Cluster>;

impl Routes {
    /// Anybody may ask.
    pub fn open<T: 'static>(mut self, path: &'static str, handler: impl Handler<T, RouterState>) -> Routes {
        self.list.push(HttpRoute { method: "GET", path, needs: None, event: None });
        Routes { router: self.router.route(path, get(handler)), ..self }
    }

    pub fn get<T: 'static>(self, needs: Role, path: &'static str, handler: impl Handler<T, RouterState>) -> Routes {
        self.with("GET", needs, path, None, get(handler))
    }

    /// A question that does not fit into a path.
    pub fn query<T: 'static>(self, needs: Role, path: &'static str, handler: impl Handler<T, RouterState>) -> Routes {
        self.with("POST", needs, path, None, post(handler))
    }

    pub fn post<T: 'static>(
        self,
        needs: Role,
        path: &'static str,
        event: &'static str,
        handler: impl Handler<T, RouterState>,
    ) -> Routes {
        self.with("POST", needs, path, Some(event), post(handler))
    }

    pub fn put<T: 'static>(
        self,
        needs: Role,
        path: &'static str,
        event: &'static str,
        handler: impl Handler<T, RouterState>,
    ) -> Routes {
        self.with("PUT", needs, path, Some(event), put(handler))
    }

    pub fn delete<T: 'static>(
        self,
        needs: Role,
        path: &'static str,
        event: &'static str,
        handler: impl Handler<T, RouterState>,
    ) -> Routes {
        self.with("DELETE", needs, path, Some(event), delete(handler))
    }

    fn with(
        mut self,
        method: &'static str,
        needs: Role,
        path: &'static str,
        event: Option<&'static str>,
        handler: MethodRouter<RouterState>,
    ) -> Routes {
        let route = HttpRoute { method, path, needs: Some(needs), event };
        self.list.push(route);
        let guard = from_fn(move |request: Request, next: Next| access::guard(route, needs, request, next));
        Routes { router: self.router.route(path, handler.route_layer(guard)), ..self }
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
