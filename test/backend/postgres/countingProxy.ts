/** A TCP proxy that counts the round trips of all its connections, from the messages of PostgreSQL's wire protocol. */
import { Effect } from "effect"
import { type ProxiedConnection, scopedProxy, type Target } from "./proxy.ts"

/** The server ends its response to every query with this message. */
const READY_FOR_QUERY = "Z".charCodeAt(0)
/** This message names the kind of statement that has ended. The library calls a procedure only to commit. */
const COMMAND_COMPLETE = "C".charCodeAt(0)
/** A message starts with its type, in one byte, and its length without the type, in four. */
const HEADER_BYTES = 5

/** Starts a proxy for an unencrypted server. It stops when the scope closes. */
export const countingProxy = Effect.fnUntraced(function*(to: Target) {
  const proxy = yield* scopedProxy(to)
  /** The connections whose latest request has no response yet. */
  const busy = new Set<ProxiedConnection>()
  let roundTrips = 0
  let flushes = 0
  proxy.onConnection((connection) => {
    let unparsed = Buffer.alloc(0)
    let isStarting = true
    connection.onClose(() => busy.delete(connection))
    connection.onData("requests", () => busy.add(connection))
    connection.onData("responses", (data) => {
      unparsed = Buffer.concat([unparsed, data])
      while (unparsed.length >= HEADER_BYTES && unparsed.length > unparsed.readUInt32BE(1)) {
        if (unparsed[0] === COMMAND_COMPLETE && unparsed.indexOf("CALL", HEADER_BYTES) === HEADER_BYTES) flushes++
        if (unparsed[0] === READY_FOR_QUERY) {
          // The first one ends the handshake.
          if (!isStarting) roundTrips++
          isStarting = false
          busy.delete(connection)
        }
        unparsed = unparsed.subarray(1 + unparsed.readUInt32BE(1))
      }
    })
  })
  return { ...proxy, roundTrips: () => roundTrips, flushes: () => flushes, isBusy: () => busy.size > 0 }
})
