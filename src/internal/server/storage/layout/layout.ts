/**
 * Where a server's data is stored. The name of its definition and its id (`tuid`) give a key prefix, so that no two
 * servers share a row. This file declares the tables that most transactions use, and `ServerKeys`, which caches their
 * keys for one server so that they are not encoded again for every message.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type * as Schema from "effect/Schema"
import * as Tuple from "../../../../Tuple.ts"
import { formatTuid } from "../../../base/diagnostics/formatTuid.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import * as Cursor from "../../../base/encoding/cursor.ts"
import { hashString } from "../../../base/encoding/hashString.ts"
import { getMask } from "../../../base/redaction/deriveMask.ts"
import { redact } from "../../../base/redaction/mask.ts"
import { mergeMasks } from "../../../base/redaction/maskVersions.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import { type DefinitionInfo, InboxKeys } from "../../../queue/inbox.ts"
import {
  Dequeued,
  makeQueueRef,
  QueueItems,
  type QueueKeys,
  type QueueOpenCalls,
  type QueueRef,
  type QueueTimers
} from "../../../queue/layout.ts"
import { DeadIndex, DefinitionSpace, ServerSpace } from "../../../queue/spaces.ts"
import * as Key from "../../../store/table/key.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import * as BackoffRequests from "../../../store/transaction/contention/backoffRequest.ts"
import { clearUnusedAgenda } from "../agenda/access.ts"
import { Agendas } from "../agenda/row.ts"
import { makeQueueTimers } from "../agenda/timerValidity.ts"
import { computeUndecodedFingerprint } from "../idempotency/fingerprint.ts"
import { clearQueuedMessage } from "../idempotency/queuedKeys.ts"
import { reopen } from "../idempotency/records.ts"
import * as Manifest from "../manifest/manifest.ts"
import * as Header from "../rows/header.ts"
import * as OpenCalls from "../rows/openCalls.ts"
import { clearUnusedCounters } from "../rows/queueCounters.ts"
import { failStrandedCalls } from "../rows/strandedCalls.ts"
import { encodeTuid } from "./tuid.ts"

/** Identifies a server within its tenant. */
export interface Address {
  /** The name of the server's definition. */
  readonly name: string
  readonly tuid: Tuple.Tuple
}

/** Returns the key prefix of all servers in a tenant. */
export const serversPrefix = (tenantPrefix: Uint8Array): Uint8Array => ServerSpace.prefix(tenantPrefix, [])

/**
 * Finds the first server in a range under `serversPrefix`, for a scan that keeps its position as a key. `address` is
 * `undefined` if `key` belongs to no server. `next` follows all keys of the server.
 */
export const firstServer = (tx: Attempt, range: Tuple.KeyRange) =>
  Effect.map(ServerSpace.children(tx, [], { range, limit: 1 }), ({ cursor, items: [found] }) =>
    found && {
      key: found.rawKey,
      address: found.key && { name: found.key[0], tuid: found.key[1] },
      next: Cursor.decode(cursor!, serversPrefix(tx.prefix))
    })

export { formatTuid }

/** The parts of a server that make up its address. */
export interface AddressedServer {
  readonly definition: { readonly name: string }
  readonly keys: { readonly tuid: Tuple.Tuple; readonly tuidText?: string }
}

/** Returns the `server` and `tuid` fields that identify a server in errors, logs and spans. */
export const serverIdentity = ({ definition, keys }: AddressedServer) => ({
  server: definition.name,
  tuid: keys.tuidText ?? formatTuid(keys.tuid)
})

/**
 * Returns the subject in the name of a message's span, such as `Cart.Add`. A tag that the definition lacks is left out,
 * because it comes from a sender, who could otherwise create any number of names.
 */
export const formatSpanSubject = (
  { definition }: { readonly definition: PayloadSchemas & { readonly name: string } },
  tag: string | undefined
): string => tag !== undefined && definition.messages.has(tag) ? `${definition.name}.${tag}` : definition.name

export const Headers = Table.make(ServerSpace, "header", {
  key: [],
  value: Value.explained(Header.encode, Header.decode),
  about: "The version and the size of the state, the lock, and the small state of a hosted server.",
  isHot: true
})

export const States = Table.make(ServerSpace, "state", {
  key: [Key.raw("path")],
  value: Value.bytes,
  about:
    "A state that is not in the header, split into keys according to its schema, or packs of those keys after a very large change."
})

export const SubscriptionsEnded = Table.make(ServerSpace, "subscriptionsEnded", {
  key: [],
  value: Value.bytes,
  about: "The id of the last transaction attempt that ended the server's proxied subscriptions."
})

/** A waiting marker says that a caller still awaits the reply to its call. */
export const WaitingMarkers = Table.make(ServerSpace, "wait", {
  key: [Key.number("time"), Key.bytes("process"), Key.number("call")],
  value: Value.bytes,
  about: "Waiting markers.",
  isHot: true
})

export const LockedMessages = Table.make(ServerSpace, "lock", {
  key: [Key.bytes("token")],
  value: Value.chunked(Value.explained(Envelopes.encode, Envelopes.decode)),
  about: "The message whose locked handler is running."
})

/**
 * In a backoff key, a transaction that keeps conflicting asks a server's other writers to wait. The servers of a
 * definition are hashed onto this many keys, so a row that a crash leaves behind contains no tuid.
 */
const BACKOFF_SLOTS = 4_096

export const Backoff = Table.make(DefinitionSpace, "backoff", {
  key: [Key.number("slot")],
  value: Value.custom(BackoffRequests.encode, BackoffRequests.decode),
  about:
    "A starving transaction's request that the other writers of a server back off: its ticket, milliseconds and id.",
  isHot: true
})

const internedRange = (prefix: Uint8Array): Tuple.KeyRange => {
  const { begin, end } = Tuple.range([], prefix)
  return { begin: Bytes.intern(begin), end: Bytes.intern(end) }
}

/** The keys of one server. They are computed lazily, because a process can hold many servers that each use few keys. */
export class ServerKeys extends InboxKeys implements QueueKeys {
  /** Whether the timers were split from the `agenda` row into rows of their own at the last read. A prefetch hint. */
  wasSplit = false
  /** The `agenda` row as this process last left it, which predicts the next read. It is kept while `isStateCached`. */
  lastAgenda: string | undefined = undefined
  isStateCached = false
  /** The keys of the server's event log. Only `features/events/emit.ts`, which caches them here, knows their type. */
  eventLog: unknown = undefined
  #allItems: Tuple.KeyRange | undefined
  #backoff: Uint8Array | undefined
  #header: Uint8Array | undefined
  #state: Uint8Array | undefined
  #prefixString: string | undefined
  #tuidText: string | undefined

  /** The range of all messages in the server's queue. */
  get allItems(): Tuple.KeyRange {
    this.#allItems ??= internedRange(Tuple.pack(QueueItems.name, this.prefix))
    return this.#allItems
  }

  get header(): Uint8Array {
    this.#header ??= Headers.packPrefix(this)
    return this.#header
  }

  /** The key prefix of the state's rows. */
  get state(): Uint8Array {
    this.#state ??= States.packPrefix(this)
    return this.#state
  }

  /** The key of the counter of messages that have left the queue. */
  get pop(): Uint8Array {
    return Dequeued.prefixOf(this)
  }

  /** The key prefix of the waiting markers. */
  get waiting(): Uint8Array {
    return WaitingMarkers.prefixOf(this)
  }

  /** The key of the row with the server's next wake-up time and its first few timers. */
  get agenda(): Uint8Array {
    return Agendas.prefixOf(this)
  }

  /** What the queue calls when it deletes the message of a timer. */
  get timers(): QueueTimers {
    return makeQueueTimers(this)
  }

  /** What the queue calls when it deletes the message of a workflow. */
  get openCalls(): QueueOpenCalls {
    return {
      exist: (tx) => OpenCalls.OpenCalls.of(this).has(tx, ["sent"]),
      fail: (tx, id) => OpenCalls.answer(tx, this, id, { reason: "MessageRemoved" }),
      failStranded: (tx) => failStrandedCalls(tx, this)
    }
  }

  get backoff(): Uint8Array {
    this.#backoff ??= Backoff.of(this.ref.indexes).pack([hashString(this.prefixString) % BACKOFF_SLOTS])
    return this.#backoff
  }

  /** The server's key in its definition's list of servers that have dead letters. */
  get deadIndexKey(): Uint8Array {
    return DeadIndex.of(this.ref.indexes).pack([this.tuid])
  }

  /** It is `undefined` in tools, which do not have the definition. */
  get idempotencyRetentionMillis(): number | undefined {
    return this.definition.idempotencyRetentionMillis
  }

  /**
   * Makes the repetitions of a requeued message wait for its reply, if that message has taken the lock. A workflow
   * that withdraws its call awaits the locked handler again.
   */
  onRequeue(tx: Attempt, message: Uint8Array): Effect.Effect<void> {
    const { caller, id, key, lockCount, payload, tag = "" } = Envelopes.tryDecode(message) ?? {}
    if (caller?.openCall !== undefined) return OpenCalls.update(tx, this, caller.openCall, { isDead: false })
    if (id === undefined || key === undefined || lockCount === undefined) return Effect.void
    const fingerprint = computeUndecodedFingerprint(tag, payload)
    return reopen(tx, this, { key, messageId: id, fingerprint, isUndecoded: true })
  }

  /** Forgets that a message's idempotency key is queued, when the message is removed without being handled. */
  onRemove(tx: Attempt, message: Uint8Array): void {
    clearQueuedMessage(tx, this, message)
  }

  /**
   * Call this after messages have left the queue unhandled, as when they expire. A server without a state may never run, so
   * this deletes the rows that would otherwise stay: the counters of its empty queue, and its unused `agenda` row.
   */
  clearUnusedRows(tx: Attempt): Effect.Effect<void> {
    tx.contendFor(this, "write")
    return Effect.flatMap(
      tx.get(this.header),
      (header) =>
        header === undefined ? Effect.andThen(clearUnusedCounters(tx, this), clearUnusedAgenda(tx, this)) : Effect.void
    )
  }

  /** The key prefix as a latin1 string, for use as a map key. */
  get prefixString(): string {
    this.#prefixString ??= Bytes.toLatin1(this.prefix)
    return this.#prefixString
  }

  /** The tuid, formatted for display. */
  get tuidText(): string {
    this.#tuidText ??= formatTuid(this.tuid)
    return this.#tuidText
  }

  /**
   * Frees cached keys while the server is idle, because each takes about 250 bytes. A server that has cached only the
   * keys that every message needs, and so has no `tablePrefixes`, keeps those.
   */
  trim(): void {
    this.eventLog = undefined
    if (this.tablePrefixes === undefined) return
    this.#header = undefined
    this.#state = undefined
    this.tablePrefixes = undefined
    this.cachedRef = undefined
  }

  waitingKey(millis: number, processId: Uint8Array, callId: number): Uint8Array {
    return WaitingMarkers.of(this).pack([millis, processId, callId])
  }

  /**
   * Counts the messages that have left the queue but still belong to its length. There is at most one: the message in
   * `LockedMessages`, whose locked handler is running.
   */
  countDetached(tx: Attempt): Effect.Effect<number> {
    return Effect.map(Headers.of(this).get(tx, [], "snapshot"), Header.countLockedMessages)
  }

  /** Returns the key prefix of the message stored under a lock. */
  lockedMessageKey(token: Uint8Array): Uint8Array {
    return LockedMessages.of(this).pack([token])
  }
}

export interface PayloadSchemas {
  readonly messages: ReadonlyMap<string, { readonly payload: Schema.Codec<any, any, never, never> | undefined }>
}

/**
 * Wraps the secrets of a stored payload in `Redacted`, along with any part that is not described. `manifest` adds the
 * redactions of other application versions.
 */
export const redactPayload = (
  { messages }: PayloadSchemas,
  tag: string | undefined,
  payload: unknown,
  manifest?: Manifest.ServerManifest
): unknown =>
  redact(mergeMasks(getMask(messages.get(tag ?? "")?.payload), Manifest.messageMask(manifest, tag)), payload)

/** Returns a reference to a server's queue that works in any tenant. Resolving it throws if the tuid is invalid. */
export const serverQueueRef = (definition: DefinitionInfo & PayloadSchemas, tuid: unknown): QueueRef =>
  makeQueueRef((tenantPrefix) => {
    const toError = ({ problem }: { readonly problem: string }) => new TypeError(`invalid tuid: ${problem}`)
    return new ServerKeys(tenantPrefix, Result.getOrThrowWith(encodeTuid(definition, tuid), toError), definition)
  }, (tx) =>
    Effect.map(tx.get(Manifest.manifestKey(tx.prefix, definition.name), "snapshot"), (bytes) => {
      const manifest = Manifest.decode(bytes)
      return (tag, payload) => redactPayload(definition, tag, payload, manifest)
    }))
