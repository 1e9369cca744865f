/** What processes must agree on besides the scenarios' rows: hashes, names, and the rare variants of stored values. */
import { BigDecimal, Chunk, DateTime, Duration, Exit, HashMap, HashSet, Option, Redacted, Result, Schema } from "effect"
import { Tuple } from "effect-dgen"
import { partitionLockId } from "../../../src/internal/backend/postgres/common/partitions.ts"
import { notifyStatement } from "../../../src/internal/backend/postgres/notifications/listener.ts"
import { hashKey } from "../../../src/internal/backend/postgres/notifications/writeSummary.ts"
import { toCanonicalString } from "../../../src/internal/base/encoding/canonical.ts"
import { getCodec, packValue } from "../../../src/internal/base/encoding/codec.ts"
import { canonicalPayload, IdentitySource } from "../../../src/internal/base/encoding/identity.ts"
import { ElementSchema } from "../../../src/internal/base/encoding/tuple/schema.ts"
import { fitToKey } from "../../../src/internal/executions/fitToKey.ts"
import { encodeHistory } from "../../../src/internal/jobs/definition/failureHistory.ts"
import { JobRows } from "../../../src/internal/jobs/storage/row.ts"
import { newRow } from "../../../src/internal/jobs/storage/stateMachine.ts"
import * as Envelope from "../../../src/internal/queue/envelope.ts"
import { withHeader } from "../../../src/internal/queue/itemHeader.ts"
import { hash } from "../../../src/internal/queue/readyIndex.ts"
import * as Reply from "../../../src/internal/server/core/replies/replyCodec.ts"
import { History } from "../../../src/internal/server/features/history/storage.ts"
import { WaitingActions } from "../../../src/internal/server/features/outbox/layout.ts"
import { place } from "../../../src/internal/server/hosting/placement.ts"
import { pack } from "../../../src/internal/server/state/packs.ts"
import { Agendas, EMPTY } from "../../../src/internal/server/storage/agenda/row.ts"
import { Heartbeats } from "../../../src/internal/store/keys/processTables.ts"
import { toKey } from "../../../src/internal/workflows/run/idempotencyKeys.ts"
import { STATUSES } from "../../../src/internal/workflows/storage/layout.ts"
import { escape } from "./dump.ts"

const id = new Uint8Array(20).fill(0x69)
const trace = { traceId: "trace", spanId: "span", sampled: true }

const Payload = Schema.Struct({ a: Schema.String, b: Schema.Int })

export const SUMMARY = { keyHashes: [1, -2], ranges: [["a", "b"]] } as const

const makeVectors = (identities: IdentitySource): Record<string, ReadonlyArray<unknown>> => ({
  "hash of a tuid": [["a"], ["user", 7]].map((tuid) => hash(Tuple.pack(tuid))),
  "shards of a host": [place("b", ["a", "b", "c"]).shards],
  "channel and advisory lock of a partition": [notifyStatement(partitionLockId("store", "tenant")).values],
  "hash of a key in a notification": [hashKey("key")],
  "text of a payload's fingerprint": [
    [null, undefined, true, -0, 1.5, NaN, 2n, "é", { b: 1, a: 2 }, id, new Date(1), new Map([[1, 2]]), new Set([2, 1])],
    [Option.some(1), Option.none(), Result.succeed(1), Result.fail(1), Exit.succeed(1), Redacted.make("a")],
    [
      Chunk.make(1),
      HashMap.make([1, 2]),
      HashSet.make(1),
      Duration.seconds(1),
      DateTime.makeUnsafe(1),
      BigDecimal.make(10n, 1)
    ]
  ].flat().map((value) => toCanonicalString(value)),
  "key for another system": [toKey("salt", "0", "id", "charge")],
  "identity": [0, 1].map(() =>
    identities.next({ subject: ["job", "type", 1], payload: () => canonicalPayload(Payload, { b: 1, a: "é" }) })
  ),
  "value": [-0, -33, 128, 2 ** 31, 0.5, "é", "\ud800", "x".repeat(300)].map((value) => packValue(value)),
  "id in a message or a state": [
    ["shop", 7, 0.5, true, null],
    [
      -0,
      new Tuple.Double(-0),
      NaN,
      2n ** 70n,
      new Tuple.Double(7),
      new Tuple.Float(0.5),
      Tuple.Float.fromBits(0x7fc00001)
    ],
    [id, new Tuple.Uuid(id.slice(0, 16)), new Tuple.Versionstamp(id.slice(0, 10), 1)]
  ].map((element) => packValue(Result.getOrThrow(getCodec(ElementSchema).encode(element)))),
  "pack of a state": pack(
    ["first", "second"].map((name) => ({ key: Tuple.pack([2, name, 0, 1, 1], id), value: packValue({ id: name }) })),
    id
  ).packs.flatMap(({ key, value }) => [key, value]),
  "envelope": [Envelope.encode({
    id: "id",
    lockCount: 5,
    tag: "Tag",
    payload: 1,
    caller: undefined,
    trace: undefined,
    millis: 2,
    checkedWith: 3,
    timer: { id: "timer", due: 4, generation: id, isDetached: true }
  })],
  "header of a failing message": [
    withHeader(id, { attempts: 1, retryRequests: 2 }),
    withHeader(id, {
      attempts: 1,
      crashes: 1,
      firstSeenMillis: 2,
      failure: { message: "m", stack: "s", millis: 3, nextRetryMillis: 4 }
    })
  ],
  "reply": [
    [Reply.crashed("a"), Reply.stopped("a"), Reply.deadLettered(1, "a"), Reply.keyReused("a")],
    [Reply.killed, Reply.expired, Reply.removed, Reply.inProgress]
  ].flat(),
  "agenda with a fired timer": [Agendas.value.encode({ ...EMPTY, fired: [{ id: "timer", generation: id }] })],
  "traced action": [WaitingActions.value.encode({ id: "id", tag: "Tag", data: id, trace, earlierEnds: 1 })],
  "requeued action": [WaitingActions.value.encode({ id: "id", tag: "Tag", data: id, trace, addedAt: 2 })],
  "traced entry of a history": [
    History.value.encode({
      id: "id",
      tag: "Tag",
      outcome: "removed",
      attempts: 1,
      durationMillis: 2,
      traceId: trace.traceId,
      payload: 3,
      isTruncated: true
    })
  ],
  "undecodable job": [JobRows.value.encode({
    ...newRow({
      data: id,
      priority: 1,
      scheduledAt: 2,
      addedAt: 3,
      order: new Uint8Array(10).fill(4),
      sequence: 7,
      concurrencyKey: undefined,
      trace
    }),
    undecodableSince: 5,
    earlierEnds: 6
  })],
  "failures of a job": [encodeHistory([{ attempt: 1, millis: 2, error: "a" }, { attempt: 3, millis: 7, error: "a" }])],
  "unready heartbeat": [
    Heartbeats.value.encode({
      sequence: 1,
      renewedMillis: 2,
      unready: { hostname: "host", pid: 3, sinceMillis: 4, cause: "clock" }
    })
  ],
  "statuses of an execution": [STATUSES],
  "long name in a history": [fitToKey("n".repeat(1_001))]
})

const show = (value: unknown) => escape(value instanceof Uint8Array ? value : Buffer.from(String(value)))

export const vectors = () =>
  Object.entries(makeVectors(new IdentitySource("cause", 0))).flatMap(([name, all]) =>
    all.map((value) => `${name}\t${show(value)}\n`)
  )
    .join("")
