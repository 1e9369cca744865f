/** The servers of the linearizability test, and the messages between the test and its child processes. */
import { Effect, Schema } from "effect"
import { DgenServer, Transaction, type Tuple } from "effect-dgen"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { type Prefix, prefixOf } from "./checker.ts"

export const TENANT = ["lists"]

/**
 * Number of servers. Those below `STARTED_SERVERS` are started in every host, and the others are hosted. Those from
 * `FIRST_VERSIONED` on have two state versions, timers and short queues.
 */
export const SERVERS = 11
export const STARTED_SERVERS = 2
export const FIRST_VERSIONED = 8

/** A `guest` has `layerInline`, and a `client` has no behaviour. */
export type Role = "host" | "guest" | "client"
export type Version = 1 | 2

const state = Schema.Array(Schema.Int)
const success = Schema.Struct({
  list: Schema.Struct({ length: Schema.Int, last: Schema.NullOr(Schema.Int) }),
  handledBy: Schema.Int,
  wasLookedAhead: Schema.Boolean
})
const messages = {
  Append: DgenServer.call({ payload: Schema.Int, success, transactional: true }),
  Read: DgenServer.call({ success, transactional: true }),
  Expire: DgenServer.cast()
}

export class HostedList extends DgenServer.Service<HostedList>()("HostedList", { hosted: true, state, messages }) {}
export class StartedList extends DgenServer.Service<StartedList>()("StartedList", { state, messages }) {}

/** The values whose messages a look-ahead of this process has run. */
const lookedAhead = new Set<number | undefined>()

const replyWith = (list: ReadonlyArray<number>, value?: number) =>
  DgenServer.reply({ list: prefixOf(list), handledBy: process.pid, wasLookedAhead: lookedAhead.has(value) }, list)

/** Number of keys and of timers that the appends of a server use in turn. */
const SLOTS = 8

/** Reads and replaces a key and a timer of an earlier append. If that key is wrong, it appends a value that no call sent. */
const append = Effect.fnUntraced(
  function*(value: number, list: ReadonlyArray<number>, { tuid }: { tuid: Tuple.Tuple }) {
    if ((yield* CurrentAttempt).isLookAhead) lookedAhead.add(value)
    const slot = list.length % SLOTS
    const stored = yield* Transaction.get([...tuid, slot])
    yield* Transaction.set([...tuid, slot], Buffer.from(`${value}`))
    const timer = { tuid, id: `${slot}`, delay: "1 second" } as const
    yield* (tuid[0] as number) < STARTED_SERVERS
      ? StartedList.castLaterTx("Expire", timer)
      : HostedList.castLaterTx("Expire", timer)
    const isRight = (stored && Number(Buffer.from(stored))) === list.at(-SLOTS)
    return replyWith([...list, isRight ? value : -1], value)
  },
  Effect.orDie
)

export const behaviour = {
  init: Effect.succeed<ReadonlyArray<number>>([]),
  handlers: {
    Append: append,
    Read: (_: unknown, list: ReadonlyArray<number>) => replyWith(list),
    Expire: (_: unknown, list: ReadonlyArray<number>) => DgenServer.noReply(list)
  }
}

const V1 = Schema.Struct({ list: state, ticked: state })

const versionedOptions = {
  hosted: true,
  state: V1,
  maxQueueLength: 4,
  messages: {
    Append: DgenServer.call({ payload: Schema.Int, success }),
    Read: DgenServer.call({ success }),
    Tick: DgenServer.cast({ payload: Schema.Int })
  }
} as const

/** Each append to such a list sets a timer, which records the value in `ticked`. Both versions have these types. */
export class FirstVersion extends DgenServer.Service<FirstVersion>()("VersionedList", versionedOptions) {}

export const makeVersioned = (version: Version) => {
  const state = (version === 1 ? V1 : DgenServer.versions(V1).to(V1, (same) => same)) as typeof V1
  const VersionedList: typeof FirstVersion = class
    extends DgenServer.Service<FirstVersion>()("VersionedList", { ...versionedOptions, state })
  {}
  const reply = (state: typeof V1.Type) =>
    DgenServer.reply({ list: prefixOf(state.list), handledBy: process.pid, wasLookedAhead: false }, state)
  const behaviour = VersionedList.behaviour({
    init: Effect.succeed({ list: [], ticked: [] }),
    handlers: {
      Append: (value, state) =>
        Effect.as(
          VersionedList.castLaterSelfTx("Tick", value, { delay: 50 }),
          reply({ ...state, list: [...state.list, value] })
        ),
      Read: (_, state) => reply(state),
      Tick: (value, state) => DgenServer.noReply({ ...state, ticked: [...state.ticked, value] })
    }
  })
  return { VersionedList, behaviour }
}

type State = ReadonlyArray<number> | { readonly list: ReadonlyArray<number> } | undefined

export const listOf = (state: State): ReadonlyArray<number> =>
  state === undefined ? [] : "list" in state ? state.list : state

/** The clients differ only in the type of the state, which `listOf` hides. */
export const clientOf = (server: number, versioned: typeof FirstVersion) =>
  ((server < STARTED_SERVERS ? StartedList : server < FIRST_VERSIONED ? HostedList : versioned) as typeof HostedList)
    .client({ tuid: [server] })

/** `client`, `state` and `changes` use a plain client. `handle` and `priority` use a handle, so they need a host. `callTx` needs a hosted server. */
export type Route = "client" | "handle" | "priority" | "state" | "changes" | "callTx"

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
  | {
    readonly id: number
    readonly list: Prefix
    readonly handledBy?: number
    readonly isShared?: boolean
    readonly wasLookedAhead?: boolean
  }
  | { readonly id: number; readonly error: string }
