/**
 * Sentences as data. A remedy such as "Run `jobs resume`" is right for the CLI, but the dashboard has a button instead, and
 * shows times in the browser's zone. So a sentence keeps what it names as parts, and each tool prints those in its own way:
 *
 *     say`Fix the cause, and ${run("jobs.requeue")}. To give the job up, use ${command("jobs.remove")}.`
 *
 * Whatever else a sentence contains, such as an error of the application, stays text. The dashboard's page bundles this file,
 * so it imports nothing.
 */

/** Something that a sentence names. `text` is what the CLI prints for it, and what the strings of `Admin` contain. */
export type Mention =
  & { readonly text: string }
  & (
    | { readonly _tag: "Operation"; readonly operation: string; readonly flags: string; readonly hasVerb?: true }
    | { readonly _tag: "Guard" }
    | { readonly _tag: "Execution"; readonly workflow: string; readonly id: string }
    | { readonly _tag: "StepToAccept"; readonly name: string }
    | { readonly _tag: "Time"; readonly epochMillis: number }
    | { readonly _tag: "LineBreak" }
  )

export type Part = string | Mention

/** One or more sentences. `String(wording)` returns them as the CLI prints them. */
export class Wording {
  readonly parts: ReadonlyArray<Part>
  constructor(parts: ReadonlyArray<Part>) {
    const joined: Array<Part> = []
    for (const part of parts) {
      if (typeof part === "string" && typeof joined.at(-1) === "string") joined[joined.length - 1] += part
      else if (part !== "") joined.push(part)
    }
    this.parts = joined
  }
  toString(): string {
    return this.parts.map((part, index) => typeof part === "string" ? part : inCase(this.parts, index, part.text))
      .join("")
  }
  toJSON(): ReadonlyArray<Part> {
    return this.parts
  }
}

/** A sentence that names nothing can be a plain string. */
export type Text = string | Wording

export const partsOf = (text: Text): ReadonlyArray<Part> => typeof text === "string" ? [text] : text.parts

/** Returns the words for the mention at `index`. Those for an operation or a guard get a capital if they begin a sentence. */
export const inCase = (parts: ReadonlyArray<Part>, index: number, words: string): string => {
  const [before, { _tag }] = [parts[index - 1], parts[index] as Mention]
  const isFirst = typeof before === "string"
    ? before.endsWith(". ")
    : before === undefined || before._tag === "LineBreak"
  return isFirst && (_tag === "Operation" || _tag === "Guard") ? words.charAt(0).toUpperCase() + words.slice(1) : words
}

// --- building sentences ---

/** Joins texts, and leaves out the missing and empty ones. */
export const join = (texts: ReadonlyArray<Text | false | undefined>, separator: Text = " "): Wording => {
  const present = texts.map((text) => new Wording(partsOf(text || "")).parts).filter((parts) => parts.length > 0)
  return new Wording(present.flatMap((parts, index) => index === 0 ? parts : [...partsOf(separator), ...parts]))
}

/** The tag of a template. A line break in the template, with the indentation after it, stands for one space. */
export const say = (literals: TemplateStringsArray, ...values: ReadonlyArray<Text | number>): Wording =>
  new Wording(literals.flatMap((literal, index) => {
    const value = values[index] ?? ""
    return [literal.replace(/\n */g, " "), ...partsOf(typeof value === "number" ? String(value) : value)]
  }))

const LINE_BREAK = new Wording([{ _tag: "LineBreak", text: " " }])

/** Like `join`, for a list of sentences that a dialog shows on separate lines. */
export const lines = (texts: ReadonlyArray<Text | false | undefined>): Wording => join(texts, LINE_BREAK)

// --- what a sentence can name ---

export const toKebabCase = (name: string): string => name.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)

/** Returns the words of an operation's command, such as `dead-letters` and `requeue-all`. */
export const commandWords = (name: string) => toKebabCase(name).split(".") as [noun: string, verb: string]

const formatCommand = (operation: string, flags: string): string =>
  `\`${[...commandWords(operation), flags].join(" ").trimEnd()}\``

/** Names an operation, such as `"deadLetters.requeueAll"`. The CLI prints its command, and the page the name of its button. */
export const command = (operation: string, flags = ""): Wording =>
  new Wording([{ _tag: "Operation", operation, flags, text: formatCommand(operation, flags) }])

/** Like `command`, with its verb: the CLI prints "run", and the page "press" or "open". */
export const run = (operation: string, flags = ""): Wording =>
  new Wording([{ _tag: "Operation", operation, flags, hasVerb: true, text: `run ${formatCommand(operation, flags)}` }])

/** Names only a flag of an operation, such as `--force`, for which the page has a field. `inCode` is its spelling in `Admin`. */
export const flag = (operation: string, flags: string, inCode?: string): Wording =>
  new Wording([{ _tag: "Operation", operation, flags, text: inCode === undefined ? flags : `${flags} or ${inCode}` }])

/** Names an option that confines a mutation to what was confirmed. The page sends it unseen, so it names its dialog instead. */
export const guard = (option: string): Wording => new Wording([{ _tag: "Guard", text: `"${option}"` }])

/** Names a time, which the page shows in the browser's zone. `text` is that time in UTC. */
export const time = (epochMillis: number, text: string): Wording => new Wording([{ _tag: "Time", epochMillis, text }])

/** Names an execution, which the page calls by its idempotency key. */
export const execution = (
  { id, workflow }: { readonly workflow: string; readonly id: string },
  text: string
): Wording => new Wording([{ _tag: "Execution", workflow, id, text }])

/** Names a step that a retry needs the operator to accept, for which the page shows a checkbox. */
export const stepToAccept = (name: string, text: string): Wording => new Wording([{ _tag: "StepToAccept", name, text }])
