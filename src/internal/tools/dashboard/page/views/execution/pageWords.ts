// `Admin` words its advice and refusals for the CLI, with commands, flags and the ids of executions. The pages of workflows
// show the same sentences with the names of their own buttons and fields, and with the key that the operator knows.
import { executionName } from "../../links.tsx"

export interface Named {
  readonly workflow: string
  readonly id: string
  readonly idempotencyKey?: string | undefined
}

export const titleOf = (execution: Named): string => `${execution.workflow} ${executionName(execution)}`

const BUTTONS = new Map([
  ["workflows give-up", "Give up"],
  ["workflows interrupt", "Interrupt"],
  ["workflows interrupt --unsafe", "Interrupt unsafely"],
  ["workflows remove", "Remove"],
  ["workflows remove --force", "Remove"],
  ["workflows resume", "Resume"],
  ["workflows resume --force", "Resume with force"],
  ["workflows retry", "Retry"],
  ["workflows settle", "Settle"],
  ["workflows terminate", "Terminate"],
  ["jobs remove", "Remove the job"],
  ["jobs requeue", "Requeue the job"],
  ["jobs resume", "Resume the workflow"],
  ["tenants resume", "Resume"]
])

/** Whole phrases are replaced, and not single flags, because a sentence can quote an error of the application. */
const PHRASES: ReadonlyArray<readonly [string | RegExp, string]> = [
  [/^.*fingerprint\W* refers to an earlier state\. /g, ""],
  ["Check it again with `workflows get`", "Close this dialog, and check the execution again."],
  [/(?<=\. )`workflows get`/g, "The execution's page"],
  ["`workflows get`", "the execution's page"],
  ["with `workflows list`", `in the view "Workflows"`],
  ["as that command's output says", "as this page then says"],
  [/(?:Remove the job|Requeue it) with (?=`jobs )/g, "Run "],
  ["give it up with `workflows give-up`", "run `workflows give-up`"],
  [", or use `workflows remove` with --force", ""],
  ["`workflows retry` with --accept", "`workflows retry`, and accept that step"],
  ["nor ship, use --force", `nor ship, press "Settle early"`],
  ["--force or { force: true }", `the box "Force"`],
  ["--force does not", `"Force" does not`],
  ["with --from or { from }", `in "From the step"`],
  ["with --accept or { accept }", `in "Accept these steps"`]
]

export const inPageWords = (text: string, executions: ReadonlyArray<Named | undefined> = []): string => {
  for (const [phrase, replacement] of PHRASES) text = text.replaceAll(phrase, replacement)
  text = text.replaceAll(/(\b(?:[Rr]un|[Uu]se) )?`([^`]+)`/g, (match, verb: string | undefined, command: string) => {
    const press = verb === undefined ? "" : /^[RU]/.test(verb) ? "Press " : "press "
    return BUTTONS.has(command) ? `${press}"${BUTTONS.get(command)}"` : match
  })
  for (const each of executions) {
    if (each) text = text.replaceAll(`execution "${each.id}"`, () => `execution "${executionName(each)}"`)
  }
  return text
}
