//! A gRPC server with no homing-specific code: `cargo run -- "$(homing port dir)/divider"`.

use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

tonic::include_proto!("divider");

struct Service;

#[tonic::async_trait]
impl divider_server::Divider for Service {
    async fn divide(&self, request: Request<Fraction>) -> Result<Response<Quotient>, Status> {
        let Fraction { numerator, denominator } = request.into_inner();
        let value = numerator.checked_div(denominator).ok_or(Status::invalid_argument("division by zero"))?;
        Ok(Response::new(Quotient { value }))
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let path = std::env::args().nth(1).ok_or("missing argument: the path of the port")?;
    let clients = UnixListenerStream::new(UnixListener::bind(path)?);
    Ok(Server::builder().serve_with_incoming(divider_server::DividerServer::new(Service), clients).await?)
}
