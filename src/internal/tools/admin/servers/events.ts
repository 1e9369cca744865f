/**
 * `Admin.servers.events`, which shows an operator a page of a server's event log. Tools do not have the definition, so
 * events are shown as stored, and the manifest says which parts are redacted.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import { maskOfVersion } from "../../../base/redaction/maskVersions.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { encodeCursor, type StoredEvent } from "../../../server/features/events/entry.ts"
import { getEventLogKeys } from "../../../server/features/events/layout.ts"
import { readLog } from "../../../server/features/events/log.ts"
import { checkCursor } from "../../../server/features/events/read.ts"
import type { ServerManifest } from "../../../server/storage/manifest/manifest.ts"
import { decodeDisplayValue, type Display, type Value } from "../display/values.ts"
import type * as Input from "../operation/input.ts"
import { readManifest } from "../operation/nameLookup.ts"
import type { PageOptions } from "./detail.ts"
import { findServer } from "./list.ts"

/**
 * An event in a server's log, as returned by `Admin.servers.events`.
 *
 * @stability unstable
 */
export interface EventRow {
  /** The same cursor that the application's readers get. */
  readonly cursor: string
  readonly emittedAt: DateTime.Utc
  /** The version of the schema with which the event was stored, from 1. The event is shown without migration. */
  readonly version: number
  readonly event: Value
}

/**
 * Options of `Admin.servers.events`. `limit` is from 1 to 1,000, and defaults to 100.
 *
 * @stability unstable
 */
export interface EventPageOptions extends PageOptions {
  /** Lists the newest events first. Default: `false`. */
  readonly reverse?: boolean | undefined
}

export const toEventValue = (
  { contents, size, version }: StoredEvent,
  manifest: ServerManifest | undefined,
  display: Display
): Value =>
  contents === undefined
    ? { _tag: "Unreadable", problem: "its stored rows are damaged or missing", bytes: size }
    : decodeDisplayValue(contents, { ...display, mask: manifest && maskOfVersion(manifest.events, version) })

export const listEvents = Effect.fnUntraced(function*(options: Input.ServerPage & { readonly reverse: boolean }) {
  const { definition, full, limit, reverse, tuid, values } = options
  const { tx } = yield* findServer(options)
  const log = getEventLogKeys(tx.prefix, definition, tuid)
  const { events, hasMore } = yield* readLog(tx, log, { limit, reverse, after: yield* checkCursor(log, options) })
  const manifest = yield* readManifest(tx, definition)
  const items = events.map((stored): EventRow => ({
    cursor: encodeCursor(stored),
    emittedAt: toDateTime(stored.timeMillis),
    version: stored.version,
    event: toEventValue(stored, manifest, { values, full })
  }))
  return { items, cursor: hasMore ? items.at(-1)!.cursor : undefined }
})
