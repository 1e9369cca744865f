/** A TCP proxy that counts the round trips of all its connections, from the messages of PostgreSQL's wire protocol. */
import { Effect } from "effect"
import { once } from "node:events"
import * as net from "node:net"

/** The server ends its response to every query with this message. */
const READY_FOR_QUERY = "Z".charCodeAt(0)
/** A message starts with its type, in one byte, and its length without the type, in four. */
const HEADER_BYTES = 5

/** Starts a proxy for an unencrypted server. It stops when the scope closes. */
export const countingProxy = Effect.fnUntraced(function*(port: number) {
  const sockets = new Set<net.Socket>()
  /** The connections whose latest request has no response yet. */
  const busy = new Set<net.Socket>()
  let roundTrips = 0
  const proxy = net.createServer({ noDelay: true }, (client) => {
    const server = net.connect({ port, host: "127.0.0.1", noDelay: true })
    let unparsed = Buffer.alloc(0)
    let isStarting = true
    client.on("data", () => busy.add(client)).on("close", () => busy.delete(client))
    server.on("data", (data: Buffer) => {
      unparsed = Buffer.concat([unparsed, data])
      while (unparsed.length >= HEADER_BYTES && unparsed.length > unparsed.readUInt32BE(1)) {
        if (unparsed[0] === READY_FOR_QUERY) {
          // The first one ends the handshake.
          if (!isStarting) roundTrips++
          isStarting = false
          busy.delete(client)
        }
        unparsed = unparsed.subarray(1 + unparsed.readUInt32BE(1))
      }
    })
    for (const [from, to] of [[client, server], [server, client]] as const) {
      sockets.add(from)
      from.on("error", () => {}).on("close", () => to.destroy()).pipe(to)
    }
  })
  yield* Effect.promise(() => once(proxy.listen(0, "127.0.0.1"), "listening"))
  yield* Effect.addFinalizer(() =>
    Effect.sync(() => {
      for (const socket of sockets) socket.destroy()
      proxy.close()
    })
  )
  return {
    url: `postgres://postgres@127.0.0.1:${(proxy.address() as net.AddressInfo).port}/postgres`,
    roundTrips: () => roundTrips,
    isBusy: () => busy.size > 0
  }
})
