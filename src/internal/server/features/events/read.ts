/**
 * The public reads of a server's event log: `readEvents` returns a page in a transaction, and `events` is a stream that
 * can wait for new events. Both validate the options and the cursor, and decode the stored events. Proxies share the
 * stream's reader.
 */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Option from "effect/Option"
import * as Predicate from "effect/Predicate"
import * as Record from "effect/Record"
import * as Stream from "effect/Stream"
import type * as Tuple from "../../../../Tuple.ts"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import { dieOnMistake } from "../../../base/diagnostics/mistakes.ts"
import type { Page } from "../../../base/encoding/page.ts"
import * as Options from "../../../base/options/options.ts"
import { resumeInSlice } from "../../../base/scheduling/resumption.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { guardOperation } from "../../../store/transaction/guards/operationGuard.ts"
import type { EventEntry } from "../../definition/declarations/events.ts"
import type { InvalidOption } from "../../definition/errors/errors.ts"
import type { UndecodableEvent } from "../../definition/errors/eventErrors.ts"
import type { Definition, EventLogDefinition } from "../../definition/model/model.ts"
import type { Address } from "../../definition/options/options.ts"
import { invalidOption, parseOptions, rejectUnknownOptions } from "../../definition/options/parse.ts"
import { formatTuid } from "../../storage/layout/layout.ts"
import type { ClientTarget } from "../../storage/layout/target.ts"
import type { AccessPeriod } from "./accessPeriod.ts"
import { requireEvents } from "./emit.ts"
import {
  decodeCursor,
  decodeEvent,
  decodePage,
  encodeCursor,
  type EventId,
  LOG_START,
  type StoredEvent
} from "./entry.ts"
import { followLog, type NextPage, type PageError, readPage } from "./followedLog.ts"
import { type EventLogKeys, getEventLogKeys } from "./layout.ts"
import { readLog } from "./log.ts"

const { boolean, integer, namesOf, oneOf, optional } = Options

export const PAGE_RULES = { limit: optional(integer(1, 1_000), 100), reverse: optional(boolean, false) }

const READ_RULES = { ...PAGE_RULES, snapshot: optional(boolean, false) }

const STREAM_RULES = { follow: optional(boolean, true), from: optional(oneOf("start", "end"), "start") }

/** Returns the event that the `cursor` of an options object identifies. */
export const checkCursor = (log: EventLogKeys, options: unknown): Effect.Effect<EventId | undefined, InvalidOption> => {
  const cursor = (options as { readonly cursor?: unknown } | undefined)?.cursor
  if (cursor === undefined) return Effect.undefined
  const id = typeof cursor === "string" ? decodeCursor(log, cursor) : undefined
  return id !== undefined ? Effect.succeed(id) : invalidOption(
    log.shared.name,
    "cursor",
    `must be the cursor of an event of the server ${formatTuid(log.tuid)}, not ${formatArgument(cursor)}`
  )
}

/** Returns the options of `readEvents` without those of the page, so that a misspelled `tuid` is still noticed. */
export const addressOfRead = (options: unknown): Address | undefined =>
  (Predicate.isObject(options)
    ? Record.filter(options, (_, name) => name !== "cursor" && !(name in READ_RULES))
    : options) as Address | undefined

/** Implements `readEvents`. An invalid cursor is a typed error, because cursors come from outside the application. */
export const readEvents = Effect.fnUntraced(function*(definition: Definition, tuid: Tuple.Tuple, options: unknown) {
  const tx = yield* CurrentAttempt
  const events = yield* dieOnMistake(requireEvents(definition))
  yield* dieOnMistake(rejectUnknownOptions(definition.name, options, ["tuid", "cursor", ...namesOf(READ_RULES)]))
  const { limit, reverse, snapshot } = yield* dieOnMistake(parseOptions(definition.name, READ_RULES, options))
  const log = getEventLogKeys(tx.prefix, definition.name, tuid)
  const after = yield* checkCursor(log, options)
  const page = yield* readLog(tx, log, { after, limit, reverse, isSerializable: !snapshot })
  const items = yield* Effect.fromResult(decodePage(page.events, (stored) => decodeEvent(events, stored)))
  const hasMore = page.hasMore || items.length < page.events.length
  return { items, cursor: hasMore ? items.at(-1)!.cursor : undefined } satisfies Page<EventEntry<unknown>>
})

/** Followers that share a stored event also share its decoded form. */
const getDecoder = memoize((events: EventLogDefinition) =>
  memoize((stored: StoredEvent) => decodeEvent(events, stored))
)

/**
 * The events that follow a reader's position. Reading them does not move the reader, so a caller can discard them and
 * read them again.
 */
export interface EventBatch {
  readonly entries: ReadonlyArray<EventEntry<unknown>>
  /** Moves the reader past the first `count` entries. */
  readonly advance: (count: number) => void
  /** The cursor at which the entries begin. */
  readonly cursor: () => string
  /** Whether events follow the entries. */
  readonly hasMore: boolean
  /** If the batch is empty, this waits until that may be different. It is absent unless the reader follows the log. */
  readonly changed: Effect.Effect<void> | undefined
  /** Shows a proxy whether its client's authorization has ended (`accessPeriod.ts`). Other readers do not have it. */
  readonly period: AccessPeriod | undefined
}

/**
 * Returns an effect that reads the next batch. It returns the events before an undecodable one, and fails when it reaches
 * that one. A reader without a cursor gets its position from its first read, so it skips no event after that.
 */
export const makeEventReader = Effect.fnUntraced(function*(
  { definition, keys, tenant }: ClientTarget,
  options: unknown,
  reader: "client" | "proxy"
) {
  const decode = getDecoder(yield* requireEvents(definition))
  yield* rejectUnknownOptions(definition.name, options, ["cursor", ...namesOf(STREAM_RULES)])
  const { follow, from } = yield* parseOptions(definition.name, STREAM_RULES, options)
  const log = getEventLogKeys(tenant.prefix, definition.name, keys.tuid)
  const proxied = reader === "proxy" ? keys : undefined
  let after = yield* checkCursor(log, options)
  const start = after
  const nextPage: NextPage = follow
    ? yield* followLog(tenant, log, proxied)
    : (after) => readPage(tenant, log, { after, isRequest: after === start })
  // @effect-diagnostics-next-line returnEffectInGen:off
  return Effect.gen(function*(): Effect.fn.Return<EventBatch, PageError | UndecodableEvent> {
    if (after === undefined && from === "end") {
      const { events, trimmed } = yield* readPage(tenant, log, { after, limit: 1, reverse: true }, proxied)
      after = events[0]?.id ?? trimmed ?? LOG_START
    }
    const { changed, events, hasMore, period, trimmed } = yield* nextPage(after)
    after ??= trimmed ?? LOG_START
    const id = after
    const entries = yield* Effect.fromResult(decodePage(events, decode))
    return {
      entries,
      advance: (count) => {
        after = events[count - 1]?.id ?? id
      },
      cursor: () => encodeCursor({ log, id }),
      hasMore: hasMore || entries.length < events.length,
      changed,
      period
    }
  })
})

/** Implements a client's `events`. */
export const streamEvents = (target: ClientTarget, options: unknown) =>
  Stream.unwrap(guardOperation(
    "events",
    Effect.map(
      makeEventReader(target, options, "client"),
      (read) =>
        Stream.paginate(
          undefined,
          () =>
            Effect.flatMap(resumeInSlice(read), ({ advance, changed, entries, hasMore }) => {
              advance(entries.length)
              const isFollowing = changed !== undefined
              const next = hasMore || isFollowing ? Option.some(undefined) : Option.none()
              const wait = isFollowing && entries.length === 0 ? changed : Effect.void
              return Effect.as(wait, [entries, next] as const)
            })
        )
    )
  ))
