/** Effect's `RateLimiterStore`. Each algorithm has its own entries (`entries.ts`), which hold the states of its keys. */
import * as Effect from "effect/Effect"
import { RateLimiterError, RateLimiterStore, RateLimitStoreError } from "effect/persistence/RateLimiter"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import { equalsBytes } from "../../../Tuple.ts"
import { packValue, unpackValue } from "../../base/encoding/codec.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { type EntryId, readEntry, writeEntry } from "./entries.ts"
import { digestOf, type Entry, formatName } from "./layout.ts"
import * as Algorithms from "./rateAlgorithms.ts"
import { makeUpdater } from "./updater.ts"

const failure = (key: string, problem: string, cause?: unknown) =>
  new RateLimiterError({
    reason: new RateLimitStoreError({ message: `Rate limit ${formatName(key)}: ${problem}`, cause })
  })

const isSameEntry = (a: Entry | undefined, b: Entry): boolean =>
  a !== undefined && a.expiresAt === b.expiresAt && equalsBytes(a.contents, b.contents)

/** Returns a function that runs a step on the state of a key. A damaged state counts as missing. */
const makeTable = <S extends object>(tenant: TenantRuntime, algorithm: string, schema: Schema.Codec<S>) => {
  const isState = Schema.is(schema)
  const idOf = (key: string): EntryId => [["rate", algorithm], digestOf(key)]
  const update = makeUpdater<Entry | undefined>(tenant, {
    read: (tx, key) => readEntry(tx, idOf(key)),
    write: (tx, key, before, after) => writeEntry(tx, idOf(key), before, after)
  })
  const decode = ({ contents, expiresAt }: Entry): Algorithms.Expiring<S> | undefined => {
    const state = Result.getOrUndefined(unpackValue(contents))
    return isState(state) ? { ...state, expiresAt } : undefined
  }
  const encode = ({ expiresAt, ...state }: Algorithms.Expiring<S>): Entry => ({ expiresAt, contents: packValue(state) })
  return <A>(
    { key, tokens }: { readonly key: string; readonly tokens: number },
    step: Algorithms.RateStep<S, A>
  ): Effect.Effect<A, RateLimiterError> => {
    // Such a count would block the key permanently, or disable its limit.
    if (!Number.isFinite(tokens)) return Effect.fail(failure(key, `tokens must be a finite number, not ${tokens}`))
    const updated = update(key, (before, now) => {
      const [result, state] = step(before !== undefined && before.expiresAt > now ? decode(before) : undefined, now)
      if (state === undefined) return [result, before]
      const after = state.expiresAt > now ? encode(state) : undefined
      return [result, after !== undefined && isSameEntry(before, after) ? before : after]
    })
    return Effect.mapError(updated, (error) => failure(key, `the store failed: ${error.message}`, error))
  }
}

export const makeRateLimiterStore = (tenant: TenantRuntime): RateLimiterStore["Service"] => {
  const windows = makeTable(tenant, "window", Algorithms.Window)
  const buckets = makeTable(tenant, "bucket", Algorithms.Bucket)
  const adaptive = makeTable(tenant, "adaptive", Algorithms.Adaptive)
  return RateLimiterStore.of({
    fixedWindow: (options) => windows(options, Algorithms.fixedWindow(options)),
    tokenBucket: (options) => buckets(options, Algorithms.tokenBucket(options)),
    adaptiveConsume: (options) => adaptive(options, Algorithms.adaptiveConsume(options)),
    adaptiveFeedback: (options) =>
      options.status === 429 && options.retryAfter !== undefined
        ? adaptive(options, Algorithms.adaptiveRejection(options, options.retryAfter))
        : Effect.void
  })
}
