/** What the CLI and the dashboard share in showing an execution's steps. The page bundles this file, so it imports nothing. */

/** More children than this would bury the other steps, so they are only in the list of children. */
export const MAX_CHILDREN_AMONG_STEPS = 50

export const CUT_OFF_ADVICE: string =
  "An activity that was cut off may have taken effect, unless it is a transaction. " +
  "Once the execution has ended, ask the provider. Undo the work by hand, unless a later step relies on it or has undone it."

interface StepEnd {
  readonly exit?: { readonly outcome: string } | undefined
  readonly isCutOff?: true
  readonly isUntaken?: true
}

/** Says how a step has ended, or returns an empty text. A mailbox's value "succeeds" when it is stored, which would mislead. */
export const formatOutcome = ({ exit, isCutOff, isUntaken }: StepEnd): string => {
  if (isCutOff) return "cut off"
  return isUntaken ? "not taken" : exit?.outcome ?? ""
}
