/**
 * A TCP proxy that injects network faults: it delays, drops, refuses and silences connections. Its target can change,
 * like a DNS name that follows the primary.
 *
 * A silent connection stays open at both ends and delivers nothing, not even that the other end has closed. It holds
 * what was sent, and delivers it in order if it is resumed, as TCP does when a network recovers.
 */
import { Effect, type Scope } from "effect"
import { once } from "node:events"
import * as net from "node:net"
import type { Database } from "./throwawayServer.ts"

/** Requests go to the server, and responses to the client. */
export type Direction = "requests" | "responses"

const BOTH: ReadonlyArray<Direction> = ["requests", "responses"]

export interface ProxiedConnection {
  /** Calls `listener` with each chunk before it is forwarded, so a fault that `listener` injects affects that chunk. */
  readonly onData: (direction: Direction, listener: (chunk: Buffer) => void) => void
  /** Calls `listener` when the client's socket has closed. */
  readonly onClose: (listener: () => void) => void
  /** The `client_port` of the session in `pg_stat_activity`. */
  readonly clientPort: () => number | undefined
  /** Stops delivering in one direction, or in both. */
  readonly silence: (direction?: Direction) => void
  readonly resume: () => void
  /** Closes both ends at once, and discards what has not been delivered. */
  readonly drop: () => void
}

export interface Proxy {
  readonly port: number
  /** The superuser's URL through the proxy. */
  readonly url: string
  /** The connections of which at least one end is open. */
  readonly connections: () => Array<ProxiedConnection>
  /** Calls `listener` for each new connection, before it carries any data. */
  readonly onConnection: (listener: (connection: ProxiedConnection) => void) => void
  /** Delays every chunk in each direction. 0 ends the delay. */
  readonly delay: (millis: number) => void
  /** Closes the open connections. */
  readonly drop: () => void
  /** Closes the open connections, and resets new ones until `resume`. */
  readonly refuse: () => void
  /** Silences the open connections. New ones work if `which` is "existing", and are silent too if it is "all". */
  readonly silence: (which: "existing" | "all") => void
  /** Ends `refuse` and `silence`. With "new", the connections that are silent stay so. */
  readonly resume: (which?: "new" | "all") => void
  /** Changes the target port. The open connections are closed, unless `existing` is "keep". */
  readonly redirect: (port: number, existing?: "drop" | "keep") => void
  readonly stop: () => void
}

/** Forwards one direction of a connection. */
class Pipe {
  readonly listeners: Array<(chunk: Buffer) => void> = []
  private readonly queue: Array<{ readonly due: number; readonly deliver: () => void }> = []
  private isSilent = false
  private timer: NodeJS.Timeout | undefined

  constructor(from: net.Socket, to: net.Socket, delayMillis: () => number) {
    const forward = (deliver: () => void) => {
      this.queue.push({ due: performance.now() + delayMillis(), deliver })
      this.flush()
    }
    from.on("error", () => {})
    from.on("data", (chunk: Buffer) => {
      for (const listener of this.listeners) listener(chunk)
      forward(() => to.write(chunk))
    })
    from.on("end", () => forward(() => to.end()))
    from.on("close", () => forward(() => to.connecting ? to.destroy() : to.destroySoon()))
  }

  setSilent(isSilent: boolean) {
    this.isSilent = isSilent
    this.flush()
  }

  private flush() {
    clearTimeout(this.timer)
    while (!this.isSilent && this.queue.length > 0) {
      const wait = this.queue[0]!.due - performance.now()
      if (wait > 0) return void (this.timer = setTimeout(() => this.flush(), wait))
      this.queue.shift()!.deliver()
    }
  }
}

const connect = (client: net.Socket, port: number, delayMillis: () => number, onClosed: () => void) => {
  const server = net.connect({ port, host: "127.0.0.1", noDelay: true, allowHalfOpen: true })
  const pipes = { requests: new Pipe(client, server, delayMillis), responses: new Pipe(server, client, delayMillis) }
  for (const socket of [client, server]) socket.on("close", () => client.destroyed && server.destroyed && onClosed())
  const connection: ProxiedConnection = {
    onData: (direction, listener) => void pipes[direction].listeners.push(listener),
    onClose: (listener) => void client.on("close", listener),
    clientPort: () => server.localPort,
    silence: (only) => {
      for (const direction of only === undefined ? BOTH : [only]) pipes[direction].setSilent(true)
    },
    resume: () => {
      for (const direction of BOTH) pipes[direction].setSilent(false)
    },
    drop: () => {
      client.destroy()
      server.destroy()
    }
  }
  return connection
}

export type Target = Pick<Database, "port" | "database">

/** Starts a proxy for a port of this machine. */
const startProxy = async (to: Target): Promise<Proxy> => {
  const open = new Set<ProxiedConnection>()
  const listeners: Array<(connection: ProxiedConnection) => void> = []
  let [target, delayMillis] = [to.port, 0]
  let newConnections: "forward" | "refuse" | "silence" = "forward"
  const proxy = net.createServer({ noDelay: true, allowHalfOpen: true }, (client) => {
    if (newConnections === "refuse") return void client.on("error", () => {}).resetAndDestroy()
    const connection = connect(client, target, () => delayMillis, () => open.delete(connection))
    open.add(connection)
    if (newConnections === "silence") connection.silence()
    for (const listener of listeners) listener(connection)
  })
  await once(proxy.listen(0, "127.0.0.1"), "listening")
  const { port } = proxy.address() as net.AddressInfo
  const drop = () => {
    for (const connection of open) connection.drop()
    open.clear()
  }
  return {
    port,
    url: `postgres://postgres@127.0.0.1:${port}/${to.database}`,
    connections: () => [...open],
    onConnection: (listener) => void listeners.push(listener),
    delay: (millis) => void (delayMillis = millis),
    drop,
    refuse: () => {
      newConnections = "refuse"
      drop()
    },
    silence: (which) => {
      newConnections = which === "all" ? "silence" : "forward"
      for (const connection of open) connection.silence()
    },
    resume: (which = "all") => {
      newConnections = "forward"
      if (which === "all") { for (const connection of open) connection.resume() }
    },
    redirect: (port, existing = "drop") => {
      target = port
      if (existing === "drop") drop()
    },
    stop: () => {
      drop()
      proxy.close()
    }
  }
}

/** A proxy that stops when the scope closes. */
export const scopedProxy = (to: Target): Effect.Effect<Proxy, never, Scope.Scope> =>
  Effect.acquireRelease(Effect.promise(() => startProxy(to)), ({ stop }) => Effect.sync(stop))
