/**
 * The algorithms of Effect's `RateLimiterStore`, as pure functions. Each receives the state of a key, or `undefined` if
 * the state is missing or has expired. A state expires when it becomes equivalent to a missing one. The results equal
 * those of Effect's in-memory store, including their floating-point rounding.
 */
import * as Duration from "effect/Duration"
import type * as RateLimiter from "effect/persistence/RateLimiter"
import * as Schema from "effect/Schema"
import type { Step } from "./updater.ts"

type Options<Method extends keyof RateLimiter.RateLimiterStore["Service"]> = Parameters<
  RateLimiter.RateLimiterStore["Service"][Method]
>[0]

/** A state with its expiry time, in milliseconds since the epoch. */
export type Expiring<S> = S & { readonly expiresAt: number }

export type RateStep<S, A> = Step<Expiring<S> | undefined, A>

export const Window = Schema.Struct({ count: Schema.Finite })

export const fixedWindow =
  ({ limit, refillRate, tokens }: Options<"fixedWindow">): RateStep<typeof Window.Type, readonly [number, number]> =>
  (window, now) => {
    const count = (window?.count ?? 0) + tokens
    const end = window?.expiresAt ?? now
    if (limit !== undefined && count > limit) return [[count, end - now], window]
    const tokenMillis = Duration.toMillis(refillRate)
    // Without a limit, each token extends the window. With one, the first token fixes the window's length.
    const addedMillis = limit === undefined
      ? tokenMillis * tokens
      : window === undefined && tokens > 0
      ? tokenMillis * limit
      : 0
    const expiresAt = end + addedMillis
    return [[count, expiresAt - now], { count, expiresAt }]
  }

/** `refilledAt` is the start of the interval at whose end the next token is added. */
export const Bucket = Schema.Struct({ level: Schema.Finite, refilledAt: Schema.Finite })

export const tokenBucket = (
  { allowOverflow, limit, refillRate, tokens }: Options<"tokenBucket">
): RateStep<typeof Bucket.Type, readonly [number, number]> =>
(bucket, now) => {
  const tokenMillis = Duration.toMillis(refillRate)
  const { level: stored, refilledAt: since } = bucket ?? { level: limit, refilledAt: now }
  const intervals = Math.floor((now - since) / tokenMillis)
  const available = intervals > 0 ? Math.min(limit, stored + intervals) : stored
  const refilledAt = available >= limit ? now : intervals > 0 ? since + intervals * tokenMillis : since
  const remaining = available - tokens
  const level = remaining >= 0 || allowOverflow ? remaining : available
  const fullAt = refilledAt + Math.ceil(limit - level) * tokenMillis
  return [[remaining, Math.max(0, now - refilledAt)], { level, refilledAt, expiresAt: fullAt }]
}

/**
 * The state of a limit that is learned from a remote service. After a rejection, callers wait in a cooldown. The tokens
 * that the service then accepts until its next rejection are the learned limit.
 */
export const Adaptive = Schema.Union([
  Schema.Struct({ phase: Schema.Literal("cooldown"), epoch: Schema.Finite, until: Schema.Finite }),
  Schema.Struct({
    phase: Schema.Literal("learning"),
    epoch: Schema.Finite,
    since: Schema.Finite,
    count: Schema.Finite
  }),
  Schema.Struct({
    phase: Schema.Literal("learned"),
    epoch: Schema.Finite,
    limit: Schema.Finite,
    windowMillis: Schema.Finite,
    count: Schema.Finite,
    /** The time at which the counted tokens have been refilled. */
    until: Schema.Finite
  })
])

type Adaptive = typeof Adaptive.Type

/** Time for which an adaptive state outlives its cooldown or window. */
const ADAPTIVE_GRACE_MILLIS = 60_000

/** Limits a duration that a remote service has chosen to at most an hour. */
const clampMillis = (millis: number): number => millis > 0 ? Math.min(millis, 3_600_000) : 1

const withDelay = (delayMillis: number, state: Expiring<Adaptive>) =>
  [
    { delay: delayMillis > 0 ? Duration.millis(delayMillis) : Duration.zero, epoch: state.epoch, phase: state.phase },
    state
  ] as const

export const adaptiveConsume =
  ({ fallbackWindow, tokens }: Options<"adaptiveConsume">): RateStep<Adaptive, RateLimiter.AdaptiveConsumeResult> =>
  (state, now) => {
    if (state === undefined) return [{ delay: Duration.zero, epoch: 0, phase: "inactive" }, state]
    switch (state.phase) {
      case "cooldown": {
        if (state.until > now) return withDelay(state.until - now, state)
        const expiresAt = now + Duration.toMillis(fallbackWindow) + ADAPTIVE_GRACE_MILLIS
        return withDelay(0, { phase: "learning", epoch: state.epoch + 1, since: now, count: tokens, expiresAt })
      }
      case "learning":
        return withDelay(0, { ...state, count: state.count + tokens })
      case "learned": {
        const tokenMillis = state.windowMillis / state.limit
        const count = (state.until > now ? state.count : 0) + tokens
        const until = Math.max(state.until, now) + tokenMillis * tokens
        const elapsedMillis = count * tokenMillis - (until - now)
        const earlierWindows = Math.floor((count - 1) / state.limit)
        return withDelay(earlierWindows * state.windowMillis - elapsedMillis, { ...state, count, until })
      }
    }
  }

/** Records that the remote service has rejected a request. A rejection from another epoch is ignored. */
export const adaptiveRejection =
  ({ epoch, tokens }: Options<"adaptiveFeedback">, retryAfter: Duration.Duration): RateStep<Adaptive, void> =>
  (state, now) => {
    if (epoch !== (state?.epoch ?? 0)) return [undefined, state]
    const waitMillis = clampMillis(Duration.toMillis(retryAfter))
    if (state?.phase === "learning" && state.count - tokens > 0) {
      const limit = state.count - tokens
      const windowMillis = clampMillis(now - state.since + waitMillis)
      const [until, expiresAt] = [state.since + windowMillis, now + windowMillis + ADAPTIVE_GRACE_MILLIS]
      return [undefined, { phase: "learned", epoch: epoch + 1, limit, windowMillis, count: limit, until, expiresAt }]
    }
    const until = Math.max(now + waitMillis, state?.phase === "cooldown" ? state.until : -Infinity)
    return [undefined, { phase: "cooldown", epoch, until, expiresAt: until + ADAPTIVE_GRACE_MILLIS }]
  }
