/**
 * Fixture: a started or hosted definition with a configurable name, and a scan for the rows that its servers leave
 * behind.
 */
import { Context, type Duration, Effect, Layer, Schema } from "effect"
import { DgenServer, type Tenant, Tuple } from "effect-dgen"
import { inSubtree } from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { libraryPrefix, processesPrefix } from "../../../src/internal/store/keys/layout.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { startConsumer } from "../startConsumer.ts"
import { fastRestart, rowsUnder } from "../support.ts"

const Lines = Schema.Array(Schema.String)

const options = {
  state: Lines,
  messages: {
    Add: DgenServer.cast({ payload: Schema.String }),
    /** Appends a line and replies with all lines. */
    Append: DgenServer.call({ payload: Schema.String, success: Lines }),
    Ignore: DgenServer.cast(),
    Crash: DgenServer.cast(),
    /** Never replies. */
    Hang: DgenServer.call(),
    /** Requests two durable actions. */
    Mail: DgenServer.call(),
    /** Runs `Settings.locked` under the lock, then appends a line. */
    Work: DgenServer.call({ locks: true }),
    Close: DgenServer.call(),
    CloseLater: DgenServer.cast(),
    CloseLocked: DgenServer.call({ payload: { replies: Schema.Boolean }, locks: true }),
    CloseSilently: DgenServer.call()
  },
  actions: { Send: DgenServer.durable({ payload: Schema.String }) }
} as const

export interface Settings {
  readonly idempotencyRetention?: Duration.Input
  /** Handler of the durable action. */
  readonly send?: (text: string) => Effect.Effect<void>
  /** Effect that the locked handler of `Work` runs. */
  readonly locked?: Effect.Effect<void>
}

/** Creates the definition. `open` runs a server until the scope closes and returns a client for it. */
export const accounts = (name: string, hosted: boolean, settings: Settings = {}) => {
  const { idempotencyRetention = "1 day", locked = Effect.void, send = () => Effect.void } = settings
  // The class is always typed as hosted, because both kinds support every operation that the tests use.
  class Account
    extends DgenServer.Service<Account>()(name, { ...options, idempotencyRetention, hosted: hosted as true })
  {}
  const behaviour = Account.behaviour({
    init: Effect.succeed([]),
    handlers: {
      Add: (line, lines) => DgenServer.noReply([...lines, line]),
      Append: (line, lines) => DgenServer.reply([...lines, line], [...lines, line]),
      Ignore: (_, lines) => DgenServer.noReply(lines),
      Crash: () => Effect.die(new Error(`${name} crashed`)),
      Hang: (_, lines) => DgenServer.noReply(lines),
      Mail: (_, lines) => DgenServer.reply(undefined, lines, [1, 2].map((n) => Account.action("Send", `${name} ${n}`))),
      Work: (_, lines) => DgenServer.lock(lines),
      Close: () => DgenServer.reply(undefined, DgenServer.terminate),
      CloseLater: () => DgenServer.noReply(DgenServer.terminate),
      CloseLocked: (_, lines) => DgenServer.lock(lines),
      CloseSilently: () => DgenServer.noReply(DgenServer.terminate)
    }
  })
  const handlers = Layer.merge(
    Account.layerActions({ Send: (text) => send(text) }),
    Account.layerLocked({
      Work: (_, lines) => Effect.as(locked, DgenServer.reply(undefined, [...lines, "worked"])),
      CloseLocked: ({ replies }) =>
        Effect.succeed(
          replies ? DgenServer.reply(undefined, DgenServer.terminate) : DgenServer.noReply(DgenServer.terminate)
        )
    })
  )
  const common = { ...fastRestart, shutdownGrace: 0, deadLetterThreshold: 1, lockTimeout: "1 hour" } as const
  const host = Layer.build(Layer.fresh(Account.layerHost(behaviour, common).pipe(Layer.provide(handlers))))
  type Hosts = Effect.Success<typeof host>
  const hosts = new Map<object, Hosts>()
  const openHosted = Effect.fnUntraced(function*(tuid: Tuple.Tuple) {
    const tenant = yield* CurrentTenant
    if (!hosts.has(tenant)) hosts.set(tenant, yield* host)
    return yield* Effect.updateContext(
      Account.hosted({ tuid }),
      (context: Context.Context<Tenant.Tenant>) => Context.merge(context, hosts.get(tenant)!)
    )
  })
  const openStarted = (tuid: Tuple.Tuple) =>
    Effect.map(
      Effect.provide(startConsumer(Account, behaviour, { ...common, tuid }), handlers),
      (running) => ({ ...running, kill: running.kill })
    ) as unknown as ReturnType<typeof openHosted>
  const { castTx, client, list, queue } = Account
  return { Account: { castTx, client, list, queue }, name, open: hosted ? openHosted : openStarted }
}

export type Accounts = ReturnType<typeof accounts>

/** Returns whether a row exists once per process, definition or job type, regardless of the number of servers. */
const isShared = ([area, , kind]: Tuple.Tuple): boolean => {
  if (area === "d") {
    return ["manifest", "fields", "releases", "stateReleases", "watch", "log", "count"].includes(kind as string)
  }
  if (area === "a") return kind === "rows" || kind === "tag"
  if (area === "j") {
    return ["manifest", "fields", "releases", "watch", "count", "retention", "deadRetention"].includes(kind as string)
  }
  return area === "h" || area === "m" || area === "w" || area === "r" || area === "reconciler"
}

/** Returns the keys of the tenant's rows, excluding shared rows. */
export const serverRows = Effect.gen(function*() {
  const { prefix } = yield* CurrentTenant
  return (yield* rowsUnder(prefix))
    // FoundationDB stores the format version at the prefix itself, and not every key of a process is a tuple.
    .filter(({ key }) => key.length > prefix.length && !inSubtree(key, processesPrefix(prefix)))
    .map(({ key }) => Tuple.unpack(key, libraryPrefix(prefix).length))
    .filter((key) => !isShared(key))
})
