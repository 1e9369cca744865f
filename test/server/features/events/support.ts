/** Fixture: a definition with an event log, and helpers that read the log. */
import { type Duration, Effect, Layer, Queue, Schema, Stream } from "effect"
import { Admin, DgenServer, Tenant, Tuple } from "effect-dgen"
import * as Ranges from "../../../../src/internal/base/encoding/tuple/ranges.ts"
import { eventsPrefix } from "../../../../src/internal/server/features/events/layout.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { withAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"

export class Refused extends Schema.TaggedError<Refused>()("Refused", {}) {}

const Texts = Schema.Array(Schema.String)

export const tuid = ["ada"]

export const chats = (eventRetention?: Duration.Input, name = "Chat") => {
  class Chat extends DgenServer.Service<Chat>()(name, {
    hosted: true,
    state: Schema.Int,
    messages: {
      Say: DgenServer.call({ payload: Texts }),
      Refuse: DgenServer.call({ payload: Texts, error: Refused }),
      Crash: DgenServer.cast({ payload: Texts }),
      Close: DgenServer.call({ payload: Texts })
    },
    events: Schema.String,
    ...eventRetention === undefined ? {} : { eventRetention }
  }) {}
  const emitOwn = (texts: ReadonlyArray<string>) => Effect.forEach(texts, (text) => Chat.emitSelfTx(text))
  const behaviour = Chat.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Say: (texts, count) => Effect.as(emitOwn(texts), DgenServer.reply(undefined, count + 1)),
      Refuse: (texts) => Effect.andThen(emitOwn(texts), Effect.fail(new Refused())),
      Crash: (texts) => Effect.andThen(emitOwn(texts), Effect.die("crashed")),
      Close: (texts) => Effect.as(emitOwn(texts), DgenServer.reply(undefined, DgenServer.terminate))
    }
  })
  const read = (options?: DgenServer.ReadEventsOptions & { readonly tuid?: Tuple.Tuple }) =>
    Tenant.transact(Chat.readEvents({ tuid, ...options }))
  const { client, emitSelfTx, emitTx, layerProjection, layerProjectionTx, readEvents } = Chat
  return {
    Chat: { client, emitSelfTx, emitTx, layerProjection, layerProjectionTx, readEvents },
    read,
    host: Layer.build(Layer.fresh(Chat.layerHost(behaviour, { deadLetterThreshold: 1 }))),
    client: Chat.client({ tuid }),
    texts: (options?: Parameters<typeof read>[0]) => Effect.map(read(options), ({ items }) => eventsOf(items)),
    /** Appends events in one transaction. */
    append: (texts: ReadonlyArray<string>, to: Tuple.Tuple = tuid) =>
      Tenant.transact(Effect.forEach(texts, (text) => Chat.emitTx(text, { tuid: to }), { discard: true }))
  }
}

export const eventsOf = <A>(entries: ReadonlyArray<{ readonly event: A }>) => entries.map(({ event }) => event)

export const numbered = (count: number, from = 0) => Array.from({ length: count }, (_, index) => String(from + index))

/** Runs a stream in the background. `take` returns its next events, or fails with its error. */
export const follow = <A, E>(stream: Stream.Stream<{ readonly event: A }, E>) =>
  Effect.map(Stream.toQueue(stream, { capacity: "unbounded" }), (queue) => ({
    take: (count = 1) => Effect.map(Effect.replicateEffect(Queue.take(queue), count), eventsOf)
  }))

/** The keys of all event rows of the tenant, except the definitions' watch keys. */
export const eventRows = Effect.gen(function*() {
  const prefix = eventsPrefix((yield* CurrentTenant).prefix)
  const rows = yield* Tenant.transact(
    withAttempt((tx) => tx.getRange(prefix, Ranges.endOf(prefix), { snapshot: true }))
  )
  return rows.map(({ key }) => Tuple.unpack(key, prefix.length)).filter((key) => key[1] !== "watch")
})

export const findings = Effect.map(
  Stream.runCollect(Admin.tenants.check()),
  (all) => all.map(({ kind, problem }) => `${kind}: ${problem}`)
)

export const errorTag = <A, E extends { readonly _tag: string }, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.match(effect, { onFailure: ({ _tag }): string => _tag, onSuccess: () => "no error" })

/** Returns the hooks of an intercepted tenant that call `onRead` for each read of an event key. */
export const countEventReads = (onRead: () => unknown) =>
  Effect.map(CurrentTenant, ({ prefix }) => {
    const hook = (key: Uint8Array) => void (Ranges.inSubtree(key, eventsPrefix(prefix)) && onRead())
    return { gets: hook, reads: hook }
  })
