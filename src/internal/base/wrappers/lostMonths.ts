/**
 * Notices that a fiber gives Effect a `Temporal.Duration` with months or years. Effect counts them as zero, so a month's
 * sleep ends at once. It converts every duration in one place, where it reads the `weeks`. So that getter is wrapped, and a
 * read from that place is reported. Other reads are harmless, such as that of `DateTime.add`, which does add the months.
 *
 * Delete this file once Effect counts months or refuses them. A test fails then.
 */
import * as Duration from "effect/Duration"
import type * as Fiber from "effect/Fiber"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { sharedValue } from "../platform/acrossCopies.ts"
import { findReportingFiber } from "../runtime/draws.ts"
import { optionalReference } from "../runtime/optionalReference.ts"
import { wrapBuiltin } from "./builtins.ts"
import { formatSite, intercept, makeProbe } from "./callSites.ts"

/** It is called inside the fiber, and must not throw. */
export const LostMonthsListener = optionalReference<(fiber: Fiber.Fiber<unknown, unknown>) => void>(
  "LostMonthsListener"
)

interface CalendarParts {
  readonly months: number
  readonly years: number
}

/** Some builds of Node lack `Temporal`. */
const findTemporalDuration = (): (new(years: number, months: number) => Duration.Input) | undefined =>
  Reflect.get(globalThis, "Temporal")?.Duration

/** Returns whether the process has durations whose months the loaded Effect counts as zero. */
export const losesMonths = (): boolean =>
  tryOr(() => Duration.isZero(Duration.fromInputUnsafe(new (findTemporalDuration()!)(0, 1))), false)

/** Returns the place at which Effect first reads the weeks of a duration. */
const findConversionSite = (): string | undefined => {
  const sites: Array<string> = []
  const get = makeProbe(0, ([site]) => site && sites.push(formatSite(site)))
  Duration.fromInputUnsafe(Object.defineProperty({}, "weeks", { get }))
  return sites[0]
}

/** The wrapper belongs to the first copy of the library, but each bundle has an Effect of its own. */
const conversionSites = sharedValue("durationSites", () => new Set<string>())

export const recognizesLostMonths = (): boolean => !losesMonths() || tryOr(findConversionSite, undefined) !== undefined

const hasMonths = (duration: unknown): boolean =>
  tryOr(() => (duration as CalendarParts).months !== 0 || (duration as CalendarParts).years !== 0, false)

/** Installs the wrapper, unless the process has it or does not need it. It changes no value. */
export const observeLostMonths = (): void => {
  const site = losesMonths() ? tryOr(findConversionSite, undefined) : undefined
  if (site === undefined) return
  conversionSites.add(site)
  wrapBuiltin(findTemporalDuration()!.prototype, "weeks", "get", (original) =>
    intercept(original, {
      depth: (duration) => hasMonths(duration) ? 1 : 0,
      around: (read, [caller]) => {
        const fiber = caller && conversionSites.has(formatSite(caller)) ? findReportingFiber() : undefined
        fiber?.getRef(LostMonthsListener)?.(fiber)
        return read()
      }
    }))
}
