/**
 * Gives a subscription access to its Node.js socket, so that it can notice a client that has stopped reading and
 * disconnect it. Effect's transports hide that: a WebSocket buffers any number of bytes, and interrupting an RPC frees
 * none.
 */
import * as Context from "effect/Context"
import { HttpServerRequest } from "effect/http/HttpServerRequest"
import type { Socket } from "node:net"
import { Writable } from "node:stream"
import { nodeResponseOf } from "../../../base/platform/effectInternals.ts"

export interface Connection {
  /** Changes when the transport writes to the connection. */
  readonly position: () => number
  /** The bytes that the operating system has accepted. A write can be accepted in parts. */
  readonly acceptedBytes: () => number
  readonly hasUnsentBytes: () => boolean
  /** Calls `listener` when all bytes that were written so far have left the process, or the connection has closed. */
  readonly whenSent: (listener: () => void) => void
  readonly destroy: () => void
  /** Closes an HTTP/1.1 connection after the response. A closing server would otherwise wait for its keep-alive timeout. */
  readonly closeAfterResponse: () => void
}

interface NodeSocket extends Socket {
  /** Node.js itself reads the progress of a write from it. Without it, a slow client counts as stalled. */
  readonly _handle?: { readonly bytesWritten?: number; readonly writeQueueSize?: number } | null
}

/** The `source` of a request that Node.js serves. Only an HTTP/2 request has a `stream`. */
interface NodeRequest {
  readonly socket?: NodeSocket
  readonly stream?: Writable
}

/** Returns the connection of the current request, or `undefined` if it is not served by Node.js. */
export const findConnection = (context: Context.Context<never>): Connection | undefined => {
  const request = Context.getOrUndefined(context, HttpServerRequest)
  if (request === undefined) return undefined
  const response = nodeResponseOf(request)
  const source = request.source as NodeRequest | undefined
  const socket = source?.socket
  const stream = source?.stream ?? socket
  if (socket === undefined || !(stream instanceof Writable)) return undefined
  const hasUnsentBytes = () => stream.writable && stream.writableLength > 0
  return {
    // A pipelined response has no socket until the responses before it have ended.
    position: () => response?.socket === null || stream.destroyed ? 0 : socket.bytesWritten,
    acceptedBytes: () => (socket._handle?.bytesWritten ?? 0) - (socket._handle?.writeQueueSize ?? 0),
    hasUnsentBytes,
    whenSent: (listener) => hasUnsentBytes() ? stream.write("", () => listener()) : listener(),
    destroy: () => stream.destroy(),
    closeAfterResponse: () => {
      if (stream === socket) response?.once("finish", () => socket.destroySoon())
    }
  }
}
