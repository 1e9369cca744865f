// Shows sentences that `Admin` has written. They come with their parts (`admin/display/wording.ts`), so the page can name
// its own buttons instead of commands, an execution by its key, and a time in the browser's zone.
import type { ComponentChildren } from "preact"
import { inCase, type Mention, type Part } from "../../admin/display/wording.ts"
import type { Operation, WithWording } from "../api/types.ts"
import { CONTROLS, type Controls } from "./controls.ts"
import { executionName, type Named } from "./executionName.ts"
import { absoluteTime } from "./format.ts"
import { useIsAllowed } from "./permissions.ts"

/** Sentences as their parts, or as a string that names nothing. */
export type Words = string | ReadonlyArray<Part>

const toParts = (words: Words): ReadonlyArray<Part> => typeof words === "string" ? [words] : words

/** Returns a string of a response with its parts, if the server has sent any. */
export const wordsOf = <Field extends string>(
  object: Readonly<Record<NoInfer<Field>, string | undefined>> & WithWording,
  field: Field
): Words => object.wording?.[field] ?? object[field] ?? ""

export const namesOperation = (words: Words, operation: Operation): boolean =>
  toParts(words).some((part) => typeof part === "object" && part._tag === "Operation" && part.operation === operation)

export const listStepsToAccept = (words: Words): ReadonlyArray<string> =>
  toParts(words).flatMap((part) => typeof part === "object" && part._tag === "StepToAccept" ? [part.name] : [])

/** Calls these executions by the keys that the operator knows. */
export const withKeysOf = (executions: ReadonlyArray<Named | undefined>, words: Words): Words =>
  toParts(words).map((part) => {
    if (typeof part === "string" || part._tag !== "Execution") return part
    const known = executions.find((each) => each?.workflow === part.workflow && each.id === part.id)
    return known === undefined
      ? part
      : { ...part, text: `workflow "${known.workflow}", execution "${executionName(known)}"` }
  })

const withCode = (text: string): ComponentChildren =>
  text.split(/`([^`]+)`/).map((piece, index) => index % 2 === 0 ? piece : <code key={index}>{piece}</code>)

/**
 * An operation keeps its command if the page has no control for it, or if this user may not use that control. Words in
 * backticks are shown as code.
 */
export const AdminText = ({ controls, text }: {
  readonly text: Words
  /** The controls that have another name in this place. */
  readonly controls?: Controls | undefined
}) => {
  const isAllowed = useIsAllowed()
  const parts = toParts(text)

  const showOperation = (
    { flags, hasVerb, operation, text }: Extract<Mention, { _tag: "Operation" }>,
    index: number
  ) => {
    const key = `${operation} ${flags}`.trimEnd() as keyof Controls
    const control = controls?.[key] ?? CONTROLS[key]
    if (control === undefined || (control.kind !== "view" && !isAllowed(operation as Operation))) {
      return withCode(inCase(parts, index, text))
    }
    const verb = !hasVerb ? "" : control.kind === "view" ? "open " : "press "
    return control.isPhrase
      ? inCase(parts, index, verb + control.label)
      : [inCase(parts, index, verb), <b key="label">{control.label}</b>]
  }

  const show = (part: Part, index: number): ComponentChildren => {
    if (typeof part === "string") return withCode(part)
    switch (part._tag) {
      case "Operation":
        return showOperation(part, index)
      case "Guard":
        return inCase(parts, index, "this dialog")
      case "Execution":
      case "StepToAccept":
        return part.text
      case "Time":
        return absoluteTime(part.epochMillis)
      case "LineBreak":
        return "\n"
    }
  }
  return <>{parts.map(show)}</>
}
