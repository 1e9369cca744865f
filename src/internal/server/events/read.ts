/** The public reads of an event log: a page in a transaction, and a stream. */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Predicate from "effect/Predicate"
import * as Record from "effect/Record"
import * as Stream from "effect/Stream"
import type * as Tuple from "../../../Tuple.ts"
import { formatValue } from "../../diagnostics/formatValue.ts"
import { dieOnMistake } from "../../diagnostics/mistakes.ts"
import * as Options from "../../encoding/options.ts"
import type { Page } from "../../encoding/page.ts"
import { forbidInHandler } from "../../transaction/handlerGuard.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { ClientTarget } from "../client/target.ts"
import type { InvalidOption } from "../definition/errors.ts"
import type { UndecodableEvent } from "../definition/eventErrors.ts"
import type { EventEntry } from "../definition/events.ts"
import type { Definition, EventLogDefinition } from "../definition/model.ts"
import type { Address } from "../definition/options.ts"
import { invalidOption, parseOptions } from "../definition/parse.ts"
import { decodeCursor, decodeEvent, decodePage, type EventId, type StoredEvent } from "../storage/eventEntry.ts"
import { type EventLogKeys, getEventLogKeys } from "../storage/eventLayout.ts"
import { cursorExpired, readLog } from "../storage/eventLog.ts"
import { formatTuid } from "../storage/layout.ts"
import { requireEvents } from "./emit.ts"
import { followLog, type NextPage, type PageError, readPage } from "./followedLog.ts"

const { boolean, integer, optional } = Options

export const PAGE_RULES = { limit: optional(integer(1, 1_000), 100), reverse: optional(boolean, false) }

const READ_RULES = { ...PAGE_RULES, snapshot: optional(boolean, false) }

const STREAM_RULES = { follow: optional(boolean, true) }

/** Returns the event that the `cursor` of an options object identifies. */
export const checkCursor = (log: EventLogKeys, options: unknown): Effect.Effect<EventId | undefined, InvalidOption> => {
  const cursor = (options as { readonly cursor?: unknown } | undefined)?.cursor
  if (cursor === undefined) return Effect.undefined
  const id = typeof cursor === "string" ? decodeCursor(log, cursor) : undefined
  return id !== undefined ? Effect.succeed(id) : invalidOption(
    log.shared.name,
    "cursor",
    `must be the cursor of an event of the server ${formatTuid(log.tuid)}, not ${formatValue(cursor)}`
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

type Entries = readonly [EventEntry<unknown>, ...Array<EventEntry<unknown>>]

/** Returns the pull of a stream. It returns the events before an undecodable one, and fails when it reaches that one. */
const makePull = (events: EventLogDefinition, log: EventLogKeys, start: EventId | undefined, nextPage: NextPage) => {
  const decode = getDecoder(events)
  let after = start
  let hasRead = false
  let isAtEnd = false
  return Effect.gen(function*(): Effect.fn.Return<Entries, PageError | UndecodableEvent | Cause.Done> {
    while (!isAtEnd) {
      const { changed, events: page, hasMore, trimmed } = yield* nextPage(after)
      if (after === undefined) {
        // The log had no event and no trimmed event at the previous read, so this stream has missed the trimmed one.
        if (hasRead && trimmed !== undefined) return yield* cursorExpired(log, undefined)
        after = trimmed
      }
      hasRead = true
      const entries = yield* Effect.fromResult(decodePage(page, decode))
      after = page[entries.length - 1]?.id ?? after
      isAtEnd = changed === undefined && !hasMore && entries.length === page.length
      if (entries.length > 0) return entries as unknown as Entries
      if (changed !== undefined) yield* changed
    }
    return yield* Cause.done()
  })
}

/** Implements a client's `events`. */
export const streamEvents = ({ definition, keys, tenant }: ClientTarget, options: unknown) =>
  Stream.unwrap(forbidInHandler(
    "events",
    Effect.gen(function*() {
      const events = yield* requireEvents(definition)
      const { follow } = yield* parseOptions(definition.name, STREAM_RULES, options)
      const log = getEventLogKeys(tenant.prefix, definition.name, keys.tuid)
      const start = yield* checkCursor(log, options)
      const nextPage: NextPage = follow ? yield* followLog(tenant, log) : (after) => readPage(tenant, log, after)
      return Stream.fromPull(Effect.succeed(makePull(events, log, start, nextPage)))
    })
  ))
