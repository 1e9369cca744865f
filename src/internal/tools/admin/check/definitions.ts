/**
 * Checks the indexes of definitions for entries that refer to missing servers or to outdated alarm times. Each page
 * uses its own transaction.
 */
import * as Effect from "effect/Effect"
import type { KeyValue } from "../../../../Backend.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../encoding/bytes.ts"
import { unpackOrEmpty } from "../../../encoding/unpackOrEmpty.ts"
import { decodeAlarm } from "../../../server/storage/alarmIndex.ts"
import { ServerKeys } from "../../../server/storage/layout.ts"
import { decode, manifestKey } from "../../../server/storage/manifest.ts"
import { decodeIndexTuid, getIndexKeys } from "../../../server/storage/readyIndex.ts"
import { libraryPrefix } from "../../../tenant/layout.ts"
import type { Attempt } from "../../../transaction/attempt.ts"
import { formatElement } from "../tupleSyntax.ts"
import { type CheckPage, type Finding, Findings } from "./finding.ts"
import { checkIndexRow } from "./indexes.ts"

const KINDS: ReadonlySet<unknown> = new Set([
  "list",
  "ready",
  "log",
  "watch",
  "alarm",
  "manifest",
  "catalog",
  "index",
  "dead",
  "unloadable"
])

/** Checks one page of the index entries of all definitions. */
export const checkDefinitions = Effect.fnUntraced(function*(
  tx: Attempt,
  from: Uint8Array | undefined,
  limit: number
): Effect.fn.Return<CheckPage> {
  const prefix = Tuple.pack(["d"], libraryPrefix(tx.prefix))
  const { begin, end } = Tuple.range([], prefix)
  const rows = yield* tx.getRange(from ?? begin, end, { limit, snapshot: true })
  const found = yield* Effect.forEach(rows, (row) => checkEntry(tx, row, prefix), { concurrency: 16 })
  return {
    findings: found.flat(),
    checkedCount: rows.length,
    next: rows.length < limit ? undefined : Bytes.keyAfter(rows.at(-1)!.key)
  }
})

const checkEntry = Effect.fnUntraced(function*(
  tx: Attempt,
  row: KeyValue,
  prefix: Uint8Array
): Effect.fn.Return<ReadonlyArray<Finding>> {
  const { key } = row
  const [name, ...elements] = unpackOrEmpty(key, prefix)
  const [kind] = elements
  const findings = new Findings("definition", typeof name === "string" ? name : formatElement(new Uint8Array(key)))
  if (typeof name !== "string" || !KINDS.has(kind)) {
    findings.add("unknown", "unknown key in the definition's indexes")
    return findings.all
  }
  const indexes = getIndexKeys(tx.prefix, name)
  if (kind === "list") {
    const tuid = decodeIndexTuid(key, indexes.list, 0)
    const header = tuid && (yield* tx.get(new ServerKeys(tx.prefix, tuid, { name, hosted: true }).header, true))
    if (header === undefined) {
      findings.add(
        "orphan",
        `the server list contains ${tuid === undefined ? "an invalid tuid" : formatElement(tuid)}, which has no state`
      )
    }
  } else if (kind === "alarm") {
    const [millis, tuid] = [
      unpackOrEmpty(key, indexes.alarms)[0],
      decodeIndexTuid(key, indexes.alarms, 1)
    ]
    const alarm = tuid && (yield* tx.get(new ServerKeys(tx.prefix, tuid, { name, hosted: true }).alarm, true))
    const alarmMillis = decodeAlarm(alarm)
    if (alarmMillis === undefined || Math.floor(alarmMillis) !== millis) {
      findings.add(
        "orphan",
        `the alarm index entry of ${
          tuid === undefined ? "an invalid tuid" : formatElement(tuid)
        } does not match the server's alarm`
      )
    }
  } else if (kind === "catalog" || kind === "index") {
    yield* checkIndexRow(tx, name, elements, row, findings)
  } else if (kind === "dead" || kind === "unloadable") {
    const tuid = decodeIndexTuid(key, indexes[kind], 0)
    const keys = tuid && new ServerKeys(tx.prefix, tuid, { name, hosted: true })
    const stored = keys && (yield* tx.get(kind === "dead" ? keys.deadCount : keys.header, true))
    if (stored === undefined) {
      const [subject, lost] = [
        tuid ? formatElement(tuid) : "an invalid tuid",
        kind === "dead" ? "dead letters" : "state"
      ]
      findings.add("orphan", `the index of stuck servers contains ${subject}, which has no ${lost}`)
    }
  } else if (kind === "manifest") {
    const bytes = yield* tx.get(manifestKey(tx.prefix, name), true)
    if (decode(bytes) === undefined) {
      findings.add(
        "unreadable",
        "the manifest cannot be decoded, so tools redact the values of this definition's servers"
      )
    }
  }
  return findings.all
})
