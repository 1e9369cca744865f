/** The servers of the linearizability test, and the messages between the test and its child processes. */
import { Effect, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { type Prefix, prefixOf } from "./checker.ts"

export const TENANT = ["lists"]

/** Number of servers. Those below `STARTED_SERVERS` are started in every host, and the others are hosted. */
export const SERVERS = 8
export const STARTED_SERVERS = 2

const state = Schema.Array(Schema.Int)
const success = Schema.Struct({
  list: Schema.Struct({ length: Schema.Int, last: Schema.NullOr(Schema.Int) }),
  handledBy: Schema.Int
})
const messages = {
  Append: DgenServer.call({ payload: Schema.Int, success, transactional: true }),
  Read: DgenServer.call({ success, transactional: true })
}

export class HostedList extends DgenServer.Service<HostedList>()("HostedList", { hosted: true, state, messages }) {}
export class StartedList extends DgenServer.Service<StartedList>()("StartedList", { state, messages }) {}

const replyWith = (list: ReadonlyArray<number>) =>
  DgenServer.reply({ list: prefixOf(list), handledBy: process.pid }, list)

export const behaviour = {
  init: Effect.succeed<ReadonlyArray<number>>([]),
  handlers: {
    Append: (value: number, list: ReadonlyArray<number>) => replyWith([...list, value]),
    Read: (_: unknown, list: ReadonlyArray<number>) => replyWith(list)
  }
}

export const clientOf = (server: number) =>
  server < STARTED_SERVERS ? StartedList.client({ tuid: [server] }) : HostedList.client({ tuid: [server] })

/** `client` and `state` use a plain client. `handle` and `priority` use a handle, so they need a host. `callTx` needs a hosted server. */
export type Route = "client" | "handle" | "priority" | "state" | "callTx"

export interface Request {
  readonly id: number
  readonly server: number
  readonly route: Route
  /** The value to append, or `undefined` for a read. */
  readonly value: number | undefined
  readonly idempotencyKey: string | undefined
  readonly timeoutMillis: number
}

export type Response =
  | { readonly id: number; readonly list: Prefix; readonly handledBy?: number; readonly isShared?: boolean }
  | { readonly id: number; readonly error: string }
