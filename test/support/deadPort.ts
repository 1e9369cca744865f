import { once } from "node:events"
import * as net from "node:net"

/**
 * Returns a port of the loopback on which nothing listens. The system assigns it, and it is closed again. A fixed port, even
 * a low one, may belong to another program of the machine.
 */
export const deadPort = async (): Promise<number> => {
  const server = net.createServer().listen(0, "127.0.0.1")
  await once(server, "listening")
  const { port } = server.address() as net.AddressInfo
  await once(server.close(), "close")
  return port
}
