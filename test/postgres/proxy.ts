/** A TCP proxy whose target can change, like a DNS name that follows the primary. */
import * as net from "node:net"

export interface Proxy {
  readonly port: number
  /** Changes the target port and closes all open connections. */
  readonly redirect: (port: number) => void
  readonly stop: () => void
}

export const startProxy = (to: number): Promise<Proxy> =>
  new Promise((resolve) => {
    let target = to
    const sockets = new Set<net.Socket>()
    const disconnectAll = () => {
      for (const socket of sockets) socket.destroy()
      sockets.clear()
    }
    const proxy = net.createServer((client) => {
      const server = net.connect(target, "127.0.0.1")
      for (const [from, other] of [[client, server], [server, client]] as const) {
        sockets.add(from)
        from.on("error", () => {})
        from.on("close", () => other.destroy())
        from.pipe(other)
      }
    })
    proxy.listen(0, "127.0.0.1", () =>
      resolve({
        port: (proxy.address() as net.AddressInfo).port,
        redirect: (port) => {
          target = port
          disconnectAll()
        },
        stop: () => {
          disconnectAll()
          proxy.close()
        }
      }))
  })
