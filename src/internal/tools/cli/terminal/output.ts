/**
 * CLI output: tables by default, or one JSON object per line. Terminal control characters in stored data are always
 * escaped.
 *
 * 1. On a terminal, the widest columns are truncated until the table fits. In a pipe, nothing is truncated.
 * 2. If the reader closes the pipe, a list stops successfully. Any other command runs to its end (runProcess.ts).
 */
import { displayWidth } from "effect/cli/CliOutput"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as readline from "node:readline"
import { escapeMatches, sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { formatTenantPath } from "../../../store/tenant/path.ts"
import { formatJson } from "../../admin/display/tupleSyntax.ts"
import { NotConfirmed } from "../errors.ts"

/** An output stream, such as stdout. */
export interface OutputStream {
  readonly isTTY?: boolean | undefined
  readonly columns?: number | undefined
  readonly write: (text: string) => unknown
}

/** The CLI's standard streams. */
export interface Output {
  readonly out: OutputStream
  readonly err: OutputStream
  /** Whether the reader of `out` has closed the pipe. */
  readonly isOutClosed?: (() => boolean) | undefined
  /** The stream from which confirmations are read. Undefined if the CLI is not interactive. */
  readonly input?: NodeJS.ReadableStream | undefined
  /** The tenant that each line names, in a command that covers several. */
  readonly tenant?: ReadonlyArray<string> | undefined
  /** A command that runs until it is stopped sets this flag, so that SIGINT and SIGTERM count as success. */
  readonly shutdown?: { succeedsOnSignal: boolean } | undefined
}

export const CurrentOutput = Context.Service<Output, Output>("effect-dgen/cli/Output")

/** Writes to stdout without escaping. */
export const write = (text: string): Effect.Effect<void, never, Output> =>
  Effect.map(CurrentOutput, ({ out }) => {
    out.write(text)
  })

/** Escapes line breaks, control characters and invisible characters, so that a string prints safely on one line. */
export const escapeLine = (text: string): string =>
  escapeMatches(sanitizeText(text.replace(/[\r\n\t]/g, (character) => ESCAPES[character]!), Infinity), INVISIBLE)

const ESCAPES: Readonly<Record<string, string>> = { "\r": "\\r", "\n": "\\n", "\t": "\\t" }

const INVISIBLE = /[\u00ad\u200b-\u200f\u2060-\u206f\ufff9-\ufffb]/g

const toLine = ({ tenant }: Output, text: string): string =>
  `${escapeLine(tenant === undefined ? text : `${formatTenantPath(tenant)}: ${text}`)}\n`

/** Writes one escaped line to stdout. */
export const writeLine = (text: string): Effect.Effect<void, never, Output> =>
  Effect.flatMap(CurrentOutput, (output) => write(toLine(output, text)))

export const writeJson = (value: unknown): Effect.Effect<void, never, Output> =>
  Effect.flatMap(
    CurrentOutput,
    ({ tenant }) => write(`${formatJson(tenant === undefined ? value : { tenant, ...value as object })}\n`)
  )

/** A table column: its title and a function that returns a row's cell. */
export type Column<A> = readonly [title: string, text: (row: A) => string | number | undefined]

const GAP = "  "

/** Minimum width to which a column is truncated, in terminal cells. */
const MIN_COLUMN_WIDTH = 6

const truncate = (text: string, width: number): string => {
  if (displayWidth(text) <= width) return text
  let truncated = ""
  let usedWidth = 0
  for (const character of text) {
    const characterWidth = displayWidth(character)
    if (usedWidth + characterWidth > width - 1) break
    truncated += character
    usedWidth += characterWidth
  }
  return `${truncated}…`
}

/** Shrinks the widest column until the table fits the terminal. */
const fitWidths = (widths: ReadonlyArray<number>, columns: number | undefined): ReadonlyArray<number> => {
  const fitted = [...widths]
  if (columns === undefined) return fitted
  const totalWidth = () => fitted.reduce((sum, width) => sum + width, GAP.length * (fitted.length - 1))
  while (totalWidth() > columns) {
    const widest = fitted.indexOf(Math.max(...fitted))
    if (fitted[widest]! <= MIN_COLUMN_WIDTH) break
    fitted[widest]!--
  }
  return fitted
}

/** Formats a table as lines. Numeric columns are right-aligned. */
export const formatTable = <A>(
  rows: ReadonlyArray<A>,
  columns: ReadonlyArray<Column<A>>,
  width: number | undefined
): ReadonlyArray<string> => {
  const cells = rows.map((row) =>
    columns.map(([, text]) => {
      const cell = text(row)
      return typeof cell === "number" ? cell.toLocaleString("en") : escapeLine(cell ?? "")
    })
  )
  const isNumber = columns.map(([, text]) => rows.length > 0 && rows.every((row) => typeof text(row) === "number"))
  const titles = columns.map(([title]) => title)
  const widths = fitWidths(
    titles.map((title, index) => Math.max(title.length, ...cells.map((row) => displayWidth(row[index]!)))),
    width
  )
  const line = (texts: ReadonlyArray<string>) =>
    texts.map((text, index) => {
      const truncated = truncate(text, widths[index]!)
      const padding = " ".repeat(Math.max(0, widths[index]! - displayWidth(truncated)))
      return isNumber[index] ? padding + truncated : truncated + padding
    }).join(GAP).trimEnd()
  return [line(titles), ...cells.map(line)]
}

/** Writes one JSON object per line. */
export const writeJsonLines = (rows: ReadonlyArray<unknown>) => Effect.forEach(rows, writeJson, { discard: true })

/** The title and the text of a line in a detail view. A line without a text is left out. */
export type Field = readonly [title: string, text: string | number | undefined]

/** Writes fields, with the titles in a column of `width` characters. */
export const writeFields = (width: number, fields: ReadonlyArray<Field>) =>
  Effect.forEach(
    fields,
    ([title, text]) => text === undefined ? Effect.void : writeLine(`${title.padEnd(width)} ${text}`)
  )

/** Returns one field for each line of a text. Only the first has the title. */
export const toLines = (title: string, text: string | undefined): ReadonlyArray<Field> =>
  text ? text.split("\n").map((line, index) => [index === 0 ? title : "", line]) : []

/** Writes one escaped line to stderr, so that it does not mix with piped rows. */
export const writeNote = (text: string): Effect.Effect<void, never, Output> =>
  Effect.map(CurrentOutput, (output) => {
    output.err.write(toLine(output, text))
  })

const ERASE_REST_OF_LINE = "\u001b[K"

/**
 * Creates a one-line progress indicator, which is shown only on a terminal. `show` skips a text that follows the last
 * one too soon, unless it `isRequired`. `end` erases the line, and `keep` leaves it on the screen.
 */
export const makeProgressLine = (stream: OutputStream) => {
  let lastDrawnAt = -Infinity
  let isOpen = false
  const close = (text: string) =>
    Effect.sync(() => {
      if (isOpen) stream.write(text)
      isOpen = false
    })
  const show = (text: string, isRequired = false): void => {
    const now = performance.now()
    const isTooSoon = !isRequired && now - lastDrawnAt < REDRAW_INTERVAL_MILLIS
    if (stream.isTTY !== true || isTooSoon) return
    lastDrawnAt = now
    isOpen = true
    stream.write(`\r${truncate(escapeLine(text), (stream.columns ?? 80) - 1)}${ERASE_REST_OF_LINE}`)
  }
  return { show, end: close(`\r${ERASE_REST_OF_LINE}`), keep: close("\n") }
}

export type ProgressLine = Pick<ReturnType<typeof makeProgressLine>, "show" | "end">

/** The time between two lines of progress in a log, which cannot redraw one. */
const LOG_INTERVAL = "5 seconds"

/** Runs an effect with a progress indicator on stderr. Without a terminal, the latest text is written at an interval. */
export const withProgress = Effect.fnUntraced(function*<A, E, R>(use: (bar: ProgressLine) => Effect.Effect<A, E, R>) {
  const { err } = yield* CurrentOutput
  if (err.isTTY === true) {
    const bar = makeProgressLine(err)
    return yield* Effect.ensuring(use(bar), bar.end)
  }
  let latest: string | undefined
  const note = Effect.suspend(() => latest === undefined ? Effect.void : writeNote(latest))
  const notes = Effect.forever(Effect.delay(note, LOG_INTERVAL))
  return yield* Effect.raceFirst(use({ show: (text) => latest = text, end: Effect.void }), notes)
})

/** Minimum interval between progress redraws, in milliseconds. */
const REDRAW_INTERVAL_MILLIS = 100

/** Prompts for confirmation. Fails if the user declines or the CLI is not interactive. */
export const confirm = Effect.fnUntraced(function*(question: string) {
  const { err, input } = yield* CurrentOutput
  if (input === undefined) {
    const message = `${escapeLine(question)} Cannot prompt without a terminal: pass --yes to confirm`
    return yield* new NotConfirmed({ message })
  }
  const answer = yield* prompt(input, err, `${escapeLine(question)} [y/N] `)
  if (!/^\s*(y|yes)\s*$/i.test(answer)) return yield* new NotConfirmed({ message: "nothing was changed" })
})

const prompt = (input: NodeJS.ReadableStream, err: OutputStream, question: string): Effect.Effect<string> =>
  Effect.callback<string>((resume) => {
    err.write(question)
    const lines = readline.createInterface({ input })
    lines.once("line", (line) => {
      resume(Effect.succeed(line))
      lines.close()
    })
    lines.once("close", () => resume(Effect.succeed("")))
    return Effect.sync(() => lines.close())
  })
