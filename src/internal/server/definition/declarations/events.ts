/** The public types of event logs, and the event options of a definition. */
import type * as DateTime from "effect/DateTime"
import type * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import type * as Stream from "effect/Stream"
import type { BackendError } from "../../../../BackendError.ts"
import type { Transaction } from "../../../../Transaction.ts"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import type { Page } from "../../../base/encoding/page.ts"
import * as Options from "../../../base/options/options.ts"
import type * as Errors from "../errors/errors.ts"
import type { CursorExpired, UndecodableEvent } from "../errors/eventErrors.ts"
import type { EventLogDefinition } from "../model/model.ts"
import type { Address, AddressArgs, HostedAddress } from "../options/options.ts"
import { parseOrThrow } from "../options/parse.ts"
import type { PureSchema } from "./protocol.ts"
import { isStateVersions, splitVersions } from "./versions.ts"

/**
 * An event in a server's log. `cursor` identifies it, and `time` is the emitting process's clock reading in the
 * transaction that appended it. The log is in commit order, which can differ from the order of these times.
 *
 * @since 0.1.0
 * @category models
 */
export interface EventEntry<out Event> {
  readonly cursor: string
  readonly time: DateTime.Utc
  readonly event: Event
}

/**
 * The errors of `emit`. An event that is invalid or too large is not appended.
 *
 * @since 0.1.0
 * @category errors
 */
export type EmitError = Errors.InvalidPayload | Errors.PayloadTooLarge | Errors.InvalidOption | BackendError

/**
 * The errors of reading an event log. A cursor that is garbled or belongs to another server is an `InvalidOption`.
 *
 * @since 0.1.0
 * @category errors
 */
export type ReadEventsError = CursorExpired | UndecodableEvent | Errors.InvalidOption

/**
 * The options of a client's `events`.
 *
 * @since 0.1.0
 * @category models
 */
export interface EventStreamOptions {
  /** The stream starts after the event with this cursor. */
  readonly cursor?: string | undefined
  /** Where a stream without a `cursor` starts: at the oldest retained event, or after the newest. Default: `"start"`. */
  readonly from?: "start" | "end" | undefined
  /** Whether the stream waits for new events. If `false`, it ends at the end of the log. Default: `true`. */
  readonly follow?: boolean | undefined
}

/**
 * The options of `readEvents`, in addition to the server's `tuid`.
 *
 * @since 0.1.0
 * @category models
 */
export interface ReadEventsOptions {
  /** The page starts after the event with this cursor or, with `reverse`, before it. */
  readonly cursor?: string | undefined
  /** The page size, from 1 to 1,000. A page of very large events can be shorter. Default: 100. */
  readonly limit?: number | undefined
  /** Whether to read from the newest event to the oldest. Default: `false`. */
  readonly reverse?: boolean | undefined
  /** If `true`, a concurrent change of the log does not make this transaction run again. Default: `false`. */
  readonly snapshot?: boolean | undefined
}

/** The event log methods of clients and handles. */
export interface EventClient<Event> {
  /**
   * Appends an event to the server's log. The event is durable when the effect succeeds, and is appended at most once.
   * Concurrent emits of a process share commits. Emitting neither creates nor wakes the server.
   */
  readonly emit: (event: Event) => Effect.Effect<void, EmitError>
  /**
   * Streams the server's events, each exactly once and in commit order. The stream shows only durable events, and
   * resumes by itself after an outage of the store. It fails with `CursorExpired` rather than skip an event.
   */
  readonly events: (options?: EventStreamOptions) => Stream.Stream<EventEntry<Event>, ReadEventsError | BackendError>
}

/** The event log methods of a definition. */
export interface EventOperations<Event, NeedsTuid extends boolean, Tuid> {
  /**
   * Appends an event to the log of the server whose handler is running, in the handler's transaction. Fails with
   * `PayloadTooLarge` if the encoded event exceeds 5 MB. An invalid event is a defect, as is a call outside a handler.
   *
   * **Example** (A conversation whose history is in its log)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer, Schema, Stream } from "effect"
   * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
   *
   * class Chat extends DgenServer.Service<Chat>()("Chat", {
   *   hosted: true,
   *   state: Schema.Int,
   *   messages: { Say: DgenServer.cast({ payload: { text: Schema.String } }) },
   *   events: Schema.String
   * }) {}
   *
   * const ChatHost = Chat.layerHost(Chat.behaviour({
   *   init: Effect.succeed(0),
   *   handlers: { Say: ({ text }, count) => Effect.as(Chat.emitSelfTx(text), DgenServer.noReply(count + 1)) }
   * }))
   *
   * const program = Effect.gen(function*() {
   *   const chat = yield* Chat.client({ tuid: ["ada"] })
   *   yield* chat.castAll([["Say", { text: "hello" }], ["Say", { text: "goodbye" }]])
   *   const entries = yield* Stream.runCollect(Stream.take(chat.events(), 2))
   *   const last = yield* Tenant.transact(Chat.readEvents({ tuid: ["ada"], limit: 1, reverse: true }))
   *   return [entries, last.items].map((items) => items.map(({ event }) => event))
   * })
   *
   * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
   * await Effect.runPromise(program.pipe(Effect.provide(ChatHost.pipe(Layer.provideMerge(TestStore)))))
   * // => [["hello", "goodbye"], ["goodbye"]]
   * ```
   */
  readonly emitSelfTx: (event: Event) => Effect.Effect<void, Errors.PayloadTooLarge, Transaction>
  /**
   * Appends an event to a server's log in the current transaction. It conflicts with no other transaction. Fails with
   * `PayloadTooLarge` if the encoded event exceeds 5 MB. An invalid event or tuid is a defect.
   */
  readonly emitTx: (
    event: Event,
    ...address: AddressArgs<NeedsTuid, Tuid>
  ) => Effect.Effect<void, Errors.PayloadTooLarge, Transaction>
  /**
   * Returns one page of a server's events. The page's `cursor` is `undefined` if no more events follow; to wait for new
   * events, pass the last item's cursor to a client's `events`. A transaction does not read its own events.
   *
   * A handler does not read the events of earlier messages in its batch either. With `transactWith`, a read that
   * reaches an event of the same SQL transaction fails with `AccessedUnreadable`.
   */
  readonly readEvents: (
    ...options: NeedsTuid extends true ? [options: HostedAddress<Tuid> & ReadEventsOptions]
      : [options?: Address<Tuid> & ReadEventsOptions]
  ) => Effect.Effect<Page<EventEntry<Event>>, ReadEventsError, Transaction>
}

const RULES = { eventRetentionMillis: Options.optional(Options.positiveDuration, Infinity) }

/** Compiles the options `events` and `eventRetention`. Throws a `TypeError` if one is invalid. */
export const compileEvents = (name: string, options: object): EventLogDefinition | undefined => {
  const { eventRetention, events } = options as { readonly events?: unknown; readonly eventRetention?: unknown }
  if (events === undefined) {
    if (eventRetention === undefined) return undefined
    throw new TypeError(`${name}: eventRetention requires the option events, the schema of the events`)
  }
  if (!isStateVersions(events) && !Schema.isSchema(events)) {
    throw new TypeError(`${name}: events must be a schema or DgenServer.versions, not ${formatArgument(events)}`)
  }
  const { eventRetentionMillis } = parseOrThrow(name, RULES, options)
  return { ...splitVersions(events as PureSchema), retentionMillis: eventRetentionMillis }
}
