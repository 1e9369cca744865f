/**
 * The part of `Deployment.check` for event logs. Events outlive the code that emitted them, so it reports those that
 * the new code cannot decode or whose fields it would ignore, and stored projections for which it has no code.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { formatTuid } from "../../base/diagnostics/formatTuid.ts"
import { unpackValue } from "../../base/encoding/codec.ts"
import type { Definition } from "../../server/definition/model/model.ts"
import { RegisteredBehaviours, RegisteredProjections } from "../../server/definition/model/registries.ts"
import { decodeEvent, type StoredEvent } from "../../server/features/events/entry.ts"
import { EventOrder, EventSpace, getEventKeys, type Position, positionOf } from "../../server/features/events/layout.ts"
import { readOrderedEvents } from "../../server/features/events/log.ts"
import { Projections } from "../../server/features/events/projectionRows.ts"
import { tuidMismatch } from "../../server/storage/layout/tuid.ts"
import { runTransaction } from "../admin/operation/scan.ts"
import { type Check, type Checking, forEachName, missingCode } from "./check.ts"
import { describeIgnored, toIgnoredProblems } from "./ignoredFields.ts"
import type { Problem } from "./report.ts"

const checkEvent = (name: string, readers: ReadonlyArray<Definition>, event: StoredEvent): ReadonlyArray<Problem> => {
  const { tuid } = event.log
  if (readers.length === 0) return [missingCode(name, "definition with these events", formatTuid(tuid))]
  for (const definition of readers) {
    const decoded = decodeEvent(definition.events!, event)
    const cause = Result.isFailure(decoded)
      ? `an event of version ${event.version} cannot be decoded: ${decoded.failure.problem}`
      : tuidMismatch(definition, tuid)
    if (cause !== undefined) return [{ kind: "event", name, cause, example: formatTuid(tuid) }]
  }
  const data = Result.getOrUndefined(unpackValue(event.contents!))
  const ignored = readers.flatMap(({ events }) => {
    const { schema } = events!.previousVersions[event.version - 1] ?? events!
    return describeIgnored(`an event of version ${event.version}`, schema, data)
  })
  return toIgnoredProblems({ kind: "event", name, example: formatTuid(tuid) }, ignored)
}

const checkLog = Effect.fnUntraced(function*(check: Check, name: string) {
  const projections = RegisteredProjections.get(check.dryRun, name)
  yield* check.scanRows(
    (tx) => Projections.in(tx.prefix, [name]),
    ([stored]) =>
      projections.some((projection) => projection.name === stored)
        ? []
        : [missingCode(name, `projection "${stored}"`, stored)]
  )

  const behaviours = RegisteredBehaviours.get(check.dryRun, name).map(({ behaviour }) => behaviour)
  const definitions = new Set([...behaviours, ...projections].map(({ definition }) => definition))
  const readers = [...definitions].filter(({ events }) => events !== undefined)
  // The scan ends at the event that is now the last, because servers can emit faster than it reads.
  const [last] = yield* runTransaction((tx) =>
    EventOrder.in(tx.prefix, [name]).range(tx, { limit: 1, reverse: true, snapshot: true })
  )
  if (last === undefined) return
  yield* check.scan<Position>("events", (read, after) =>
    Effect.map(
      read((tx, limit) => readOrderedEvents(tx, getEventKeys(tx.prefix, name), after, limit)),
      ({ events, hasMore, position }) => ({
        counts: { events: events.length },
        problems: events.flatMap((event) => checkEvent(name, readers, event)),
        next: hasMore && Buffer.compare(position!, positionOf(last.rawKey)) < 0 ? position : undefined
      })
    ))
})

export const checkEvents = (check: Check): Checking => forEachName(EventSpace, (name) => checkLog(check, name))
