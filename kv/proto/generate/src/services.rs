//! Generates a trait for each service, and tonic's client for those that Triune calls.
//!
//! tonic's servers are left out, because `src/api/router.rs` replaces them.

use prost_build::{Method, Service, ServiceGenerator};

pub struct Services;

impl ServiceGenerator for Services {
    fn generate(&mut self, service: Service, out: &mut String) {
        // `src/api/auth.rs` dispatches this service's methods itself.
        let has_trait = service.name != "Auth";
        let (name, module) = (service.name.clone(), service.name.to_lowercase());
        let handlers: String = service.methods.iter().map(handler).collect();
        if service.package == "etcdserverpb" {
            let mut client = tonic_prost_build::configure().build_server(false).service_generator();
            client.generate(service, out);
            client.finalize(out);
        }
        if has_trait {
            *out += &format!("pub mod {module}_server {{ #[tonic::async_trait] pub trait {name} {{ {handlers} }} }}");
        }
    }
}

fn handler(method: &Method) -> String {
    let is_absolute = |name: &str| name.starts_with("::") || name.starts_with("crate::");
    let path = |name: &str| if is_absolute(name) { name.to_owned() } else { format!("super::{name}") };
    let (mut request, mut response) = (path(&method.input_type), path(&method.output_type));
    let mut stream_type = String::new();
    if method.client_streaming {
        request = format!("tonic::Streaming<{request}>");
    }
    if method.server_streaming {
        let name = &method.proto_name;
        stream_type = format!("type {name}Stream: futures_util::Stream<Item = tonic::Result<{response}>>;");
        response = format!("Self::{name}Stream");
    }
    let (name, result) = (&method.name, format!("tonic::Result<tonic::Response<{response}>>"));
    format!("{stream_type} async fn {name}(&self, request: tonic::Request<{request}>) -> {result};")
}
