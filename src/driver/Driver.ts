/**
 * Helpers for writing a backend. A driver supplies transactions on an ordered key-value store, and `make` adds the parts
 * that do not depend on the store.
 *
 * @stability unstable
 * @since 0.1.0
 */
import * as Effect from "effect/Effect"
import { Backend, type Directory, type KeyRange, type Mutation, type Timeline } from "../Backend.ts"
import * as SharedDirectory from "../internal/backend/shared/directory.ts"
import {
  checkOrWriteFormatMarker,
  hasFormatMarker,
  requireFormatMarker,
  requireNoFormatFence
} from "../internal/backend/shared/formatMarker.ts"
import { LocalNotifier } from "../internal/backend/shared/localNotifier.ts"
import { StoreTimeline } from "../internal/backend/shared/timeline.ts"
import * as Counters from "../internal/base/encoding/counters.ts"
import { compareBytes, equalsBytes } from "../Tuple.ts"

type Service = Backend["Service"]

/**
 * The parts of a backend that depend on the store. `Backend.Backend` documents each of them. Without a `timeline`, the
 * library assumes that the store never loses an acknowledged commit.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface Options
  extends Pick<Service, "name" | "begin" | "isRemote" | "commitCanBeUnknown" | "maxWatches" | "advanceVersion">
{
  readonly timeline?: Timeline | undefined
}

/** A directory whose tenants record the library's format version, and are refused if they have another one. */
const makeDirectory = (begin: Service["begin"]): Directory => {
  const directory = SharedDirectory.make(begin)
  return {
    ...directory,
    open: (path, expected) =>
      Effect.tap(directory.open(path, expected), (prefix) =>
        expected === undefined || equalsBytes(prefix, expected)
          ? checkOrWriteFormatMarker(begin, path, prefix)
          : Effect.void),
    find: Effect.fnUntraced(function*(path) {
      const prefix = yield* directory.find(path)
      return prefix !== undefined && (yield* hasFormatMarker(begin, path, prefix)) ? prefix : undefined
    })
  }
}

/**
 * Creates a backend from a driver's transactions. It adds a process id, in-process notifications, and a directory of
 * tenants that checks the format version. Each commit also reads one key, which shows that its tenant was not removed.
 * The backend uses the whole key space of the store.
 *
 * Call it each time the layer is built, so that each backend has its own process id.
 *
 * **Example** (A backend that counts the transactions of another store)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { Backend, MemoryBackend, Tenant, Transaction } from "effect-dgen"
 * import { Driver } from "effect-dgen/driver"
 *
 * let transactions = 0
 *
 * const counting = Layer.effect(Backend.Backend, Effect.map(Backend.Backend, (store) =>
 *   Driver.make({
 *     name: "counting",
 *     isRemote: false,
 *     commitCanBeUnknown: false,
 *     begin: Effect.tap(store.begin, Effect.sync(() => transactions++))
 *   }))).pipe(Layer.provide(MemoryBackend.layer))
 *
 * const write = Tenant.transact(Transaction.set(["a"], Uint8Array.of(1)))
 * await Effect.runPromise(write.pipe(Effect.provide(Tenant.layer(["app"])), Effect.provide(counting)))
 * transactions > 0 // => true
 * ```
 *
 * @stability unstable
 * @since 0.1.0
 * @category constructors
 */
export const make = (options: Options): Service =>
  Backend.of({
    ...options,
    begin: Effect.map(options.begin, requireFormatMarker),
    processId: globalThis.crypto.getRandomValues(new Uint8Array(16)),
    directory: makeDirectory(Effect.map(options.begin, requireNoFormatFence)),
    notifier: new LocalNotifier(),
    timeline: options.timeline ?? new StoreTimeline()
  })

/**
 * Creates a timeline. The driver calls `advance` when it detects that the store has lost commits, before it delivers any
 * data of the changed store. `Backend.Timeline` lists the driver's other duties.
 *
 * @stability unstable
 * @since 0.1.0
 * @category constructors
 */
export const makeTimeline = (): Timeline & { readonly advance: () => void } => new StoreTimeline()

/**
 * Returns the 10-byte versionstamp of a commit. `order` is its position, from 0 to 65,535, among the commits that share
 * the version.
 *
 * @stability unstable
 * @since 0.1.0
 * @category mutations
 */
export const versionstamp = (version: bigint, order = 0): Uint8Array => {
  const view = new DataView(new ArrayBuffer(10))
  view.setBigUint64(0, version)
  view.setUint16(8, order)
  return new Uint8Array(view.buffer)
}

/**
 * A mutation without a placeholder for the versionstamp.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export type StampedMutation = Exclude<Mutation, { readonly position: number }>

/**
 * Converts a `versionstampedKey` or `versionstampedValue` mutation to a `set` with the commit's versionstamp. Returns any
 * other mutation unchanged. The driver must add the key of a stamped `versionstampedKey` to the commit's write conflicts.
 *
 * @stability unstable
 * @since 0.1.0
 * @category mutations
 */
export const stamp = (mutation: Mutation, commitVersionstamp: Uint8Array): StampedMutation => {
  if (!("position" in mutation)) return mutation
  const field = mutation.op === "versionstampedKey" ? "key" : "value"
  const stamped = new Uint8Array(mutation[field])
  stamped.set(commitVersionstamp, mutation.position)
  return { op: "set", key: mutation.key, value: mutation.value, [field]: stamped }
}

/**
 * Returns the result of an `add` mutation on a stored value, which may be absent.
 *
 * @stability unstable
 * @since 0.1.0
 * @category mutations
 */
export const add: (value: Uint8Array | undefined, operand: Uint8Array) => Uint8Array = Counters.addBytes

/**
 * Returns whether two ranges have a key in common. A commit conflicts if one of its read conflicts overlaps a write
 * conflict of a commit after its snapshot.
 *
 * @stability unstable
 * @since 0.1.0
 * @category conflicts
 */
export const overlaps = (a: KeyRange, b: KeyRange): boolean =>
  compareBytes(a.begin, b.end) < 0 && compareBytes(b.begin, a.end) < 0
