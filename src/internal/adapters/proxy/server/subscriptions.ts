/**
 * Streams a view of a server's state, or its event log, to a remote client. It reads one batch at a time, and gives it
 * to the HTTP or RPC transport (`transports.ts`). It guards against two things:
 *
 * - Clients that stop reading could fill the memory. Each subscription therefore has a `Share` of the process's budget
 *   of unsent bytes. A batch is _written_ once the connection has it, and _sent_ once it has left the process.
 * - A user who has lost access could go on receiving data. A stream therefore has a limited lifetime, and belongs to
 *   one _access period_ of its server. For example, a handler removes a member and ends the server's subscriptions,
 *   which starts a new period. That member's stream ends without the next batch, and a new request is authorized again.
 *
 * Owner: the request's scope. A subscription counts towards `maxSubscriptions` and the budget until its last bytes have
 * been sent.
 *
 * 1. A handler layer has at most `maxSubscriptions` open subscriptions per RPC or HTTP group.
 * 2. A stream ends normally with its access period, after its lifetime, at the signal of `shutdown.ts`, and when the
 *    handler layer closes. If the client has stopped reading, the end cannot be sent, and the client is disconnected a
 *    little later.
 * 3. A batch is read only after the previous one has left the process. A batch for which the budget has no room is dropped
 *    and read again later, so a waiting subscription holds no data.
 * 4. A client receives only sanitized errors, before and after the stream has begun.
 * 5. The first read precedes the response. A client that has the response is therefore bound to an access period and a
 *    position. An expired cursor gets an HTTP error status, because an `EventSource` would reconnect forever to a
 *    stream that fails. An `EventSource` gives up after any error status, so other failures are reported inside the
 *    stream.
 */
import type { NonEmptyReadonlyArray } from "effect/Array"
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"
import { memoize } from "effect/Function"
import * as Latch from "effect/Latch"
import * as Predicate from "effect/Predicate"
import type * as Pull from "effect/Pull"
import * as Random from "effect/Random"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as Scope from "effect/Scope"
import { getOrCreate } from "../../../base/collections/getOrCreate.ts"
import { catchProblems } from "../../../base/encoding/codec.ts"
import { optionalReference } from "../../../base/runtime/optionalReference.ts"
import { EXACT_RESOLUTION, setSharedTimeout } from "../../../base/time/sharedTimers.ts"
import type { AccessPeriod } from "../../../server/features/events/accessPeriod.ts"
import { describeMismatch } from "../../../server/storage/layout/payloadErrors.ts"
import type { ClientTarget } from "../../../server/storage/layout/target.ts"
import { TooManySubscriptions } from "../definition/errors.ts"
import type { Exposure } from "../definition/options.ts"
import { Share } from "./budget.ts"
import { type Connection, findConnection } from "./connection.ts"
import { type IncomingRequest, openTarget, sanitizeFailure, type Serving } from "./forward.ts"
import { CurrentShutdown } from "./shutdown.ts"

/** Time after the end of a subscription at which its client is disconnected. */
const END_GRACE_MILLIS = 5_000

/** Time after the start of a shutdown at which a client that does not read is disconnected. */
const SHUTDOWN_GRACE_MILLIS = 1_000

/** The shortest lifetime, as a fraction of `subscriptionLifetime`. Clients that connect together then end apart. */
const MIN_LIFETIME = 0.8

/** Default time for which a request waits for its first read. */
const FIRST_READ_TIMEOUT = "5 seconds"

/** A client that has read less between two checks of its progress counts as stalled. */
const MIN_PROGRESS_BYTES = 64_000

/** What a transport adds to the JSON text of an element, in bytes. */
const ELEMENT_OVERHEAD_BYTES = 100

/** A value of a view, an event with its cursor, or only a cursor. */
export interface Element {
  readonly value?: unknown
  readonly json?: string
  readonly cursor?: string
}

export interface Batch {
  readonly elements: ReadonlyArray<Element>
  /** The access period in which the elements were read. */
  readonly period?: AccessPeriod | undefined
  /** Moves the reader past the elements. Until then, it reads them again. */
  readonly accept?: () => void
  /** If there are no elements, this waits until that may be different. */
  readonly changed?: Effect.Effect<void> | undefined
  readonly isLast?: boolean
}

export const END: Batch = { elements: [], isLast: true }

/** Reads the next batch. If the access period that the subscription has seen is over, it is the last and has no data. */
type Reader = (seen: AccessPeriod | undefined) => Effect.Effect<Batch, unknown>

export type OpenReader = (target: ClientTarget) => Effect.Effect<Reader, unknown, Scope.Scope>

/** Accepts a request, and returns the pull of its elements. */
export type Subscription = Effect.Effect<Pull.Pull<NonEmptyReadonlyArray<Element>, unknown>, unknown, Scope.Scope>

/**
 * What the two passes of an authorized request share. The first pass only reads the access period. The second is
 * authorized again and streams, so a user who lost access just before that read is refused (`admission.ts`).
 */
export interface Admission {
  /** The request's scope, which outlives the first pass. */
  readonly scope: Scope.Scope
  /** Reads the next batch. The first pass sets it. */
  read?: Effect.Effect<Batch, unknown>
}

/** `undefined` if the request has only one pass. */
export const CurrentAdmission = optionalReference<Admission>("DgenProxy/Admission")

const getEncoder = memoize((schema: Schema.Codec<unknown, unknown>) =>
  catchProblems(schema, Schema.encodeUnknownResult(Schema.toCodecJson(schema)))
)

/** Encodes a value. Throws a `TypeError` that begins with `subject` if it does not match the schema. */
export const toElement = (subject: string, schema: Schema.Top, value: unknown) => {
  const encoded = getEncoder(schema as Schema.Codec<unknown, unknown>)(value)
  if (Result.isSuccess(encoded)) return { value, json: JSON.stringify(encoded.success) }
  throw new TypeError(describeMismatch(subject, encoded.failure))
}

const sizeOf = ({ elements }: Batch): number =>
  elements.reduce((sum, { json = "" }) => sum + Buffer.byteLength(json) + ELEMENT_OVERHEAD_BYTES, 0)

/** The client's end of a subscription: its lifetime, its connection and its share of the budget. */
class Subscriber {
  readonly ended = Latch.makeUnsafe(false)
  readonly share: Share
  readonly #fiber: Fiber.Fiber<unknown, unknown>
  readonly #connection: Connection | undefined
  readonly #cleanups: Array<() => void>
  /** The connection's write position when the transport received the last batch. It moves once the batch is written. */
  #positionBeforeWrite: number | undefined
  /** The bytes that the operating system had accepted at the last batch or the last check of progress. */
  #acceptedBytes = 0

  constructor(fiber: Fiber.Fiber<unknown, unknown>, maxBytes: number, lifetimeMillis: number, freeSlot: () => void) {
    this.#fiber = fiber
    this.#connection = findConnection(fiber.context)
    this.share = new Share(maxBytes, fiber.getRef(Clock.Clock), () => this.#releaseOrDisconnect())
    this.#cleanups = [freeSlot, () => this.share.release()]
    this.#after(lifetimeMillis, () => this.end(END_GRACE_MILLIS))
    const stopListening = fiber.getRef(CurrentShutdown)?.listen(() => {
      this.#connection?.closeAfterResponse()
      this.end()
    })
    if (stopListening) this.#cleanups.push(stopListening)
  }

  /** Records that the transport receives a batch. */
  beginWrite(): void {
    this.#positionBeforeWrite = this.#connection?.position()
    this.#acceptedBytes = this.#connection?.acceptedBytes() ?? 0
  }

  /**
   * Waits until the last batch has been sent. An RPC transport writes it in another fiber, or collects it
   * until the stream ends. Without a connection, the transport's request for more is the only sign that it has been sent.
   */
  readonly awaitSent: Effect.Effect<void> = Effect.andThen(
    Effect.yieldNow,
    Effect.callback((resume) =>
      this.#whenSent(() => {
        if (this.#connection === undefined || this.#isWritten()) this.share.release()
        resume(Effect.void)
      })
    )
  )

  /** Ends the stream. A client that has stopped reading cannot receive the end, and is disconnected after the grace. */
  end(graceMillis = SHUTDOWN_GRACE_MILLIS): void {
    if (this.ended.isOpen()) return
    this.#after(graceMillis, () => this.#disconnect())
    this.ended.openUnsafe()
  }

  close(): void {
    this.#whenSent(() => this.#dispose())
  }

  #whenSent(listener: () => void): void {
    if (this.#connection === undefined) listener()
    else this.#connection.whenSent(listener)
  }

  #isWritten(): boolean {
    return this.#positionBeforeWrite !== this.#connection?.position()
  }

  #isSent(): boolean {
    return this.#isWritten() && !this.#connection!.hasUnsentBytes()
  }

  #after(millis: number, run: () => void): void {
    const fiber = this.#fiber
    this.#cleanups.push(setSharedTimeout(fiber.getRef(Clock.Clock), fiber.context, millis, EXACT_RESOLUTION, run))
  }

  /** Called when others wait for the budget. Frees the share if the batch was sent, or disconnects a stalled client. */
  #releaseOrDisconnect(): void {
    const before = this.#acceptedBytes
    this.#acceptedBytes = this.#connection?.acceptedBytes() ?? 0
    if (this.#isSent()) this.share.release()
    else if (!this.#isWritten() || this.#acceptedBytes - before < MIN_PROGRESS_BYTES) this.#disconnect()
  }

  /** Only closing the connection frees its buffers. A WebSocket without unsent bytes stays open for its other requests. */
  #disconnect(): void {
    if (!this.#isSent()) this.#connection?.destroy()
    this.#fiber.interruptUnsafe()
    this.#dispose()
  }

  #dispose(): void {
    for (const cleanup of this.#cleanups.splice(0)) cleanup()
  }
}

/** Opens a subscription that counts towards `maxSubscriptions`, and that ends after its lifetime or at shutdown. */
const acquireSubscriber = ({ openSubscriptions }: Serving, { limits, server, tag }: Exposure) => {
  const { maxSubscriptionBytes: maxBytes, maxSubscriptions: max, subscriptionLifetimeMillis: lifetimeMillis } = limits
  const open = getOrCreate(openSubscriptions, limits, () => new Set())
  const acquire = Effect.flatMap(Random.nextBetween(MIN_LIFETIME, 1), (fraction) =>
    Effect.withFiber((fiber) => {
      if (open.size === max) return Effect.fail(new TooManySubscriptions({ server, tag, limit: max }))
      const subscriber: Subscriber = new Subscriber(
        fiber,
        maxBytes,
        fraction * lifetimeMillis,
        () => open.delete(subscriber)
      )
      open.add(subscriber)
      return Effect.succeed(subscriber)
    }))
  return Effect.acquireRelease(acquire, (subscriber) => Effect.sync(() => subscriber.close()))
}

/** Returns the pull of a subscription. It uses no generator, whose variables would retain a batch. */
const makePull = (subscriber: Subscriber, read: Effect.Effect<Batch, unknown>) => {
  const { awaitSent, ended, share } = subscriber
  let isOver = false
  const deliver = ({ accept, changed = Effect.void, elements, isLast = false }: Batch): typeof next => {
    accept?.()
    isOver = isLast
    if (elements.length === 0) return isLast ? Cause.done() : Effect.andThen(changed, next)
    subscriber.beginWrite()
    return Effect.succeed(elements as NonEmptyReadonlyArray<Element>)
  }
  const readWithRoom = (reserved: number) =>
    Effect.andThen(
      share.awaitAdd(reserved),
      Effect.flatMap(read, (batch) => {
        share.add(sizeOf(batch) - reserved)
        return deliver(batch)
      })
    )
  const next: Pull.Pull<NonEmptyReadonlyArray<Element>, unknown> = Effect.flatMap(read, (batch) => {
    const bytes = sizeOf(batch)
    return share.tryAdd(bytes) ? deliver(batch) : readWithRoom(bytes)
  })
  return Effect.suspend(() => {
    if (isOver) return Cause.done()
    const stopAtEnd = Effect.andThen(ended.await, Cause.done())
    return Effect.raceFirst(stopAtEnd, Effect.andThen(awaitSent, next))
  })
}

/** Opens a subscription to the addressed server. */
export const subscribe = (
  serving: Serving,
  exposure: Exposure,
  incoming: IncomingRequest,
  open: OpenReader
): Subscription => {
  const sanitize = sanitizeFailure(exposure, incoming)
  const openReader = Effect.flatMap(openTarget(serving, exposure, incoming), open)
  const start = Effect.gen(function*() {
    const subscriber = yield* acquireSubscriber(serving, exposure)
    const admission = yield* CurrentAdmission
    // An HTTP response is streamed after the middleware has returned, so the pull takes its services along.
    const services = yield* Effect.context()
    const pull = (read: Effect.Effect<Batch, unknown>) =>
      makePull(subscriber, Effect.catchCause(Effect.provideContext(read, services), sanitize))
    // The second pass continues with the reader of the first.
    // @effect-diagnostics-next-line returnEffectInGen:off
    if (admission?.read) return pull(admission.read)
    const reader = yield* admission ? Scope.provide(openReader, admission.scope) : openReader
    let seen: AccessPeriod | undefined
    const read = Effect.map(Effect.suspend(() => reader(seen)), (batch) => {
      if (batch.isLast !== true) seen = batch.period
      return batch
    })
    // The first read finds the access period. Only an expired cursor fails the request, and the stream reports other failures.
    yield* Effect.asVoid(read).pipe(
      Effect.catchCauseIf((cause) => !Predicate.isTagged(Cause.squash(cause), "CursorExpired"), () => Effect.void),
      Effect.timeoutOption(exposure.limits.timeout ?? FIRST_READ_TIMEOUT)
    )
    // A period that is first read after the second authorization may have begun after it, so the client must reconnect.
    if (admission) admission.read = seen === undefined ? Effect.as(read, END) : read
    // @effect-diagnostics-next-line returnEffectInGen:off
    return admission ? Cause.done() : pull(read)
  })
  return Effect.catchCause(start, sanitize)
}
