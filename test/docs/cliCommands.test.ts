/** Gives every CLI command in the pages to the CLI's parser, without running it. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { CliError, CliOutput, Command } from "effect/cli"
import { environment } from "../../src/internal/tools/cli/platformStubs.ts"
import { root } from "../../src/internal/tools/cli/rootCommand.ts"
import { CurrentOutput } from "../../src/internal/tools/cli/terminal/output.ts"
import { markdown, markdownBlocks, read } from "./documents.ts"

/** Decision records also name commands that were rejected. */
const PAGES = [...markdown, "docs/site/home.md", "docs/llms.txt", "examples/starter/README.md"]
  .filter((page) => !page.startsWith("docs/decisions/"))

const COMMANDS = root.subcommands.flatMap(({ commands }) => commands)

interface Mention {
  readonly text: string
  readonly location: string
  /** Inline code often only names a command, and leaves out its arguments. */
  readonly isInline: boolean
}

/** Matches the CLI's name as a command, and not as a package, a path or an option's value. */
const PROGRAM = /(?:^\s*(?:\$ )?|\bnpx (?:--?\S+ )*|[;|(] ?)effect-dgen +(\S.*)/

/** Inline code can leave out the program's name. It then begins with a command and one more word, such as `jobs list`. */
const SHORT_FORM = new RegExp(`^((?:${COMMANDS.map(({ name }) => name).join("|")}) [a-z-].*)`)

const findMentions = (page: string): ReadonlyArray<Mention> => {
  const inBlocks = markdownBlocks(page).filter(({ language }) => language !== "ts").flatMap(({ code, location }) =>
    code.replaceAll("\\\n", " ").split("\n").flatMap((line) => {
      const text = PROGRAM.exec(line)?.[1]
      return text === undefined ? [] : [{ text, location, isInline: false }]
    })
  )
  const prose = read(page).replace(/^( *)```[\s\S]*?^\1```$/gm, "")
  const inline = Array.from(prose.matchAll(/`([^`]+)`/g), ([, span]) => span!.replace(/\s+/g, " ")).flatMap((span) => {
    const text = (PROGRAM.exec(span) ?? SHORT_FORM.exec(span))?.[1]
    return text === undefined ? [] : [{ text, location: page, isInline: true }]
  })
  return [...inBlocks, ...inline]
}

/** Splits a command as a shell does, up to a pipe, a redirection or a comment. It includes `[OPTIONAL]` parts. */
const toWords = (text: string): ReadonlyArray<string> => {
  const words = text.match(/(?:'[^']*'|"(?:\\.|[^"])*"|<\w+>|[^\s'"])+/g) ?? []
  const end = words.findIndex((word) => /^(?:\\?\||\d?>|&|#|;)/.test(word))
  return words.slice(0, end === -1 ? undefined : end)
    .map((word) => /^['"]/.test(word) ? word.slice(1, -1) : word.replace(/^\[+|\]+$/g, ""))
    .filter((word) => word !== "..." && word !== "…")
}

/** A failed validation ends the run after the parser and before the command's handler. */
const parse = Command.runWith(Command.validate(root, () => Effect.fail("parsed")), {
  version: "0",
  renderErrors: false
})

const isExcused = (error: CliError.CliError, { isInline }: Mention): boolean => {
  if (error._tag === "MissingArgument" || error._tag === "MissingOption") return isInline
  // A placeholder, such as N or $PORT, stands for a valid value.
  return error._tag === "InvalidValue" && (/^\$?[A-Z_]+$/.test(error.value) || (isInline && error.value === ""))
}

const findProblems = (mention: Mention) =>
  parse(toWords(mention.text)).pipe(
    Effect.match({
      onSuccess: () => [],
      onFailure: (error) => !CliError.isCliError(error) ? [] : error._tag === "ShowHelp" ? error.errors : [error]
    }),
    Effect.map((errors) =>
      errors.filter((error) => !isExcused(error, mention))
        .map(({ message }) => `${mention.location}: ${mention.text}: ${message}`)
    ),
    Effect.provideService(CurrentOutput, { out: { write: () => true }, err: { write: () => true } }),
    Effect.provide(Layer.merge(environment, CliOutput.layerPresenter({ present: () => Effect.void })))
  )

it.effect.each([
  "servers list Cart",
  "servers lst",
  "jobs list mails --colour red",
  "dashboard --port eighty",
  "deploy check"
])(
  "the check refuses the command %s",
  (text) =>
    Effect.map(findProblems({ text, location: "test", isInline: false }), (problems) => assert.isNotEmpty(problems))
)

it.effect("the CLI parses every command in the pages", () =>
  Effect.gen(function*() {
    const mentions = PAGES.flatMap(findMentions)
    for (const isInline of [true, false]) {
      assert.isAbove(mentions.filter((mention) => mention.isInline === isInline).length, 20)
    }
    assert.deepStrictEqual((yield* Effect.forEach(mentions, findProblems)).flat(), [])
  }))
