// The form in the dialog that changes the limits of a job type, a workflow or a concurrency key.
import { useState } from "preact/hooks"
import type { MutationFields } from "../../api/types.ts"
import type { Row } from "../api.ts"
import { absoluteTime, TIME_ZONE } from "../format.ts"
import { type ParsedTime, parseFieldText, toFieldText } from "../localTime.ts"
import type { SetFields } from "../mutationButton.tsx"

export type Limits = Row<"jobs.keys">["limits"]

const FIELDS = [
  {
    name: "maxRunning",
    title: "Running at a time",
    example: "10, or Infinity",
    rule: "must be a whole number of at least 1, or Infinity"
  },
  {
    name: "maxInProgress",
    title: "In progress at a time",
    example: "1, or 0 to begin no more",
    rule: "must be a whole number or Infinity, and needs a workflow with maxInProgressPerConcurrencyKey"
  },
  {
    name: "rateLimit",
    title: "Starts per window",
    example: "100/minute, or 5/10 seconds",
    rule: "must be a number and a window of at most a year, such as 100/minute or 5/10 seconds"
  },
  { name: "pausedUntil", title: "Paused until", example: "2030-01-31 10:00", rule: "must be in the future" }
] as const satisfies ReadonlyArray<
  Record<string, string> & { readonly name: keyof MutationFields<"workflows.setLimits"> }
>

/** `Admin` begins its refusal with the name of an option, which the form does not show. */
export const REFUSALS = new Map(FIELDS.map(({ name, rule, title }) => [name, `"${title}" ${rule}.`]))

const WINDOW_UNITS = [["day", 86_400_000], ["hour", 3_600_000], ["minute", 60_000], ["second", 1_000]] as const

const toWindowText = (millis: number): string => {
  const [name, unit] = WINDOW_UNITS.find(([, unit]) => millis % unit === 0) ?? WINDOW_UNITS[3]
  return millis === unit ? name : `${millis / unit} ${name}s`
}

const toTexts = ({ maxInProgress, maxRunning, pausedUntil, rateLimit }: Limits) => ({
  // JSON writes `Infinity` as `null`.
  maxRunning: maxRunning === undefined ? "" : String(maxRunning ?? Infinity),
  maxInProgress: maxInProgress === undefined ? "" : String(maxInProgress ?? Infinity),
  rateLimit: rateLimit === undefined ? "" : `${rateLimit.limit}/${toWindowText(rateLimit.windowMillis)}`,
  pausedUntil: pausedUntil === undefined ? "" : toFieldText(pausedUntil)
})

/** Sends only the fields that were edited, so that it does not undo what a handler has set meanwhile. */
export const LimitsForm = ({ canPause, hasPlaces, limits, set }: {
  readonly limits: Limits
  readonly canPause: boolean
  readonly hasPlaces: boolean
  readonly set: SetFields<"jobs.setLimits" | "workflows.setLimits">
}) => {
  const texts = toTexts(limits)
  const isShown = {
    maxRunning: true,
    maxInProgress: hasPlaces || limits.maxInProgress !== undefined,
    rateLimit: true,
    pausedUntil: canPause
  }
  const [pauseEnd, setPauseEnd] = useState<ParsedTime>()
  const onInput = ({ currentTarget }: { readonly currentTarget: HTMLElement }) => {
    const edited = [...currentTarget.querySelectorAll("input")].filter((input) => input.value !== input.defaultValue)
    const changes = Object.fromEntries(edited.map(({ name, value }) => [name, value.trim() || null]))
    const end = changes["pausedUntil"] ? parseFieldText(changes["pausedUntil"]) : undefined
    setPauseEnd(end)
    if (edited.length === 0 || (end && "problem" in end)) return set(undefined)
    set({ ...changes, ...end && { pausedUntil: new Date(end.at).toISOString() } })
  }
  return (
    <div class="fields" onInput={onInput}>
      {FIELDS.filter(({ name }) => isShown[name]).map(({ example, name, title }, index) => (
        <label key={name}>
          <span>{name === "pausedUntil" ? `${title} (${TIME_ZONE})` : title}</span>
          <input
            type="text"
            name={name}
            placeholder={example}
            defaultValue={texts[name]}
            data-first={index === 0 ? "" : undefined}
          />
        </label>
      ))}
      {pauseEnd && ("problem" in pauseEnd
        ? <p class="field-problem" role="status">{pauseEnd.problem}</p>
        : <p class="muted" role="status">The pause ends on {absoluteTime(pauseEnd.at)}.</p>)}
    </div>
  )
}
