/**
 * The Node.js connection of a subscription. Effect's transports do not tell a handler what it needs to know: a WebSocket
 * accepts any number of bytes, interrupting an RPC frees none, and a closing server waits for its requests without a signal.
 */
import * as Context from "effect/Context"
import { memoize } from "effect/Function"
import { HttpServerRequest } from "effect/http/HttpServerRequest"
import type { Server } from "node:http"
import type { Socket } from "node:net"
import { Writable } from "node:stream"
import { nodeResponseOf } from "../../../base/runtime/effectInternals.ts"

/** Node.js has no event for the start of `server.close()`, so servers are polled at this interval. */
const SHUTDOWN_POLL_MILLIS = 100

/** Time after the start of a shutdown at which a client that does not read is disconnected. */
export const SHUTDOWN_GRACE_MILLIS = 1_000

export interface Connection {
  /** Changes when the transport writes to the connection. */
  readonly position: () => number
  /** The bytes that the operating system has accepted. A write can be accepted in parts. */
  readonly acceptedBytes: () => number
  readonly hasUnsentBytes: () => boolean
  /** Calls `listener` when all bytes that were written so far have left the process, or the connection has closed. */
  readonly whenSent: (listener: () => void) => void
  readonly destroy: () => void
  /** Calls `listener` when the HTTP server has begun to close. Returns a function that removes it. */
  readonly onShutdown: (listener: () => void) => () => void
}

interface NodeSocket extends Socket {
  readonly server?: Server
  /** Node.js itself reads the progress of a write from it. Without it, a slow client counts as stalled. */
  readonly _handle?: { readonly bytesWritten?: number; readonly writeQueueSize?: number } | null
}

/** The `source` of a request that Node.js serves. Only an HTTP/2 request has a `stream`. */
interface NodeRequest {
  readonly socket?: NodeSocket
  readonly stream?: Writable
}

/** Returns the listeners that wait for a server's shutdown. Its timer runs until it has closed, and keeps no process alive. */
const shutdownListeners = memoize((server: Server) => {
  const listeners = new Set<() => void>()
  // @effect-diagnostics-next-line globalTimers:off
  const timer = setInterval(() => {
    if (server.listening) return
    for (const listener of listeners) listener()
    // The server has closed only the connections that were idle before the streams ended.
    server.closeIdleConnections?.()
  }, SHUTDOWN_POLL_MILLIS).unref()
  server.once("close", () => clearInterval(timer))
  return listeners
})

/** Returns the connection of the current request, or `undefined` if it is not served by Node.js. */
export const findConnection = (context: Context.Context<never>): Connection | undefined => {
  const request = Context.getOrUndefined(context, HttpServerRequest)
  if (request === undefined) return undefined
  const response = nodeResponseOf(request)
  const source = request.source as NodeRequest | undefined
  const socket = source?.socket
  const stream = source?.stream ?? socket
  if (socket === undefined || !(stream instanceof Writable)) return undefined
  const { server } = socket
  const hasUnsentBytes = () => stream.writable && stream.writableLength > 0
  return {
    // A pipelined response has no socket until the responses before it have ended.
    position: () => response?.socket === null || stream.destroyed ? 0 : socket.bytesWritten,
    acceptedBytes: () => (socket._handle?.bytesWritten ?? 0) - (socket._handle?.writeQueueSize ?? 0),
    hasUnsentBytes,
    whenSent: (listener) => hasUnsentBytes() ? stream.write("", () => listener()) : listener(),
    destroy: () => stream.destroy(),
    onShutdown: (listener) => {
      const notify = () => {
        remove()
        // The server has closed its WebSockets, and would wait for the answer of a client that does not read.
        // @effect-diagnostics-next-line globalTimers:off
        if (typeof response === "function") setTimeout(() => stream.destroy(), SHUTDOWN_GRACE_MILLIS).unref()
        listener()
      }
      const listeners = server && shutdownListeners(server)
      listeners?.add(notify)
      const remove = () => {
        listeners?.delete(notify)
      }
      return remove
    }
  }
}
