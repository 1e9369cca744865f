// The first card of the overview: what is wrong in the tenant. It has one row for each subject (the server, job type or
// other object with problems), and collapses similar rows so that one cause does not hide the others.
import { mostUrgentFirst } from "../../../admin/display/urgency.ts"
import type { ProblemsPage } from "../../queries/overview.ts"
import { AdminText } from "../adminText.tsx"
import { usePolled } from "../api.ts"
import { Card, Countdown, Loaded, RelativeTime } from "../components.tsx"
import { exact, plural } from "../format.ts"
import { describeSubject, jobUrl, SubjectLink, toJobRef } from "../links.tsx"
import { MutationButton } from "../mutationButton.tsx"
import { ErrorLine, ProblemBadge, Remedy } from "../problems.tsx"
import { routeUrl } from "../route.ts"

/** Number of similar rows that are shown before the others are collapsed. One cause can stop many servers. */
const MAX_SIMILAR = 3

type TenantProblem = ProblemsPage["items"][number]

/** The problems of one subject. The first is the cause of the others. */
type Problems = ReadonlyArray<TenantProblem>

const groupBy = <A extends object>(items: ReadonlyArray<A>, key: (item: A) => string) =>
  Array.from(Map.groupBy(items, key))

const subjectKey = ({ subject }: TenantProblem) => JSON.stringify(subject)

export const TenantProblems = () => {
  const polled = usePolled<ProblemsPage>("problems")
  const { data } = polled
  const subjects = mostUrgentFirst(Map.groupBy(data?.items ?? [], subjectKey).values())
  const groups = groupBy(subjects, ([first]) => `${first!._tag} ${describeSubject(first!.subject).owner}`)
  return (
    <Card
      title="Problems"
      note={data && subjects.length > 0
        ? (
          <>
            {exact(subjects.length)}
            {data.isTruncated ? " or more" : ""}, checked <Countdown at={data.at} now={data.now} />
          </>
        )
        : undefined}
      actions={data?.isTruncated
        ? <a class="button plain small" href={routeUrl("servers", { stuck: "1" })}>List all stuck servers</a>
        : undefined}
    >
      <Loaded polled={polled}>
        {({ at, isTruncated, now }) =>
          subjects.length === 0
            ? (
              <p class="empty good">
                None found{isTruncated ? " in the part of the tenant that could be searched" : ""}, checked{" "}
                <Countdown at={at} now={now} />.
              </p>
            )
            : <div class="problems">{groups.map(([key, group]) => <Group key={key} group={group} now={now} />)}</div>}
      </Loaded>
    </Card>
  )
}

const Group = ({ group, now }: { readonly group: ReadonlyArray<Problems>; readonly now: number }) => {
  const rows = group.map((problems) => <Row key={subjectKey(problems[0]!)} problems={problems} now={now} />)
  return (
    <>
      {rows.slice(0, MAX_SIMILAR)}
      {rows.length <= MAX_SIMILAR ? null : (
        <details class="similar">
          <summary>{plural(rows.length - MAX_SIMILAR, "similar problem")}</summary>
          {rows.slice(MAX_SIMILAR)}
        </details>
      )}
    </>
  )
}

const Row = ({ now, problems }: { readonly problems: Problems; readonly now: number }) => {
  const { description, error, startedAt, subject } = problems[0]!
  const failing = problems.find(({ _tag }) => _tag === "failingJobs")
  const dropped = problems.find(({ _tag }) => _tag === "droppedCasts")
  return (
    <div class="problem-row">
      <span class="badges">{problems.map(({ _tag }) => <ProblemBadge key={_tag} tag={_tag} />)}</span>
      <div>
        <SubjectLink subject={subject} />{" "}
        <span class="muted">
          <AdminText text={description} />
        </span>
        {failing?.job && [" ", <a key="job" href={jobUrl(toJobRef(failing.job))}>Show the failing job</a>]}
        {/* The store has no page that could say what to do. */}
        {subject._tag === "Store" ? <Remedy problem={problems[0]!} /> : null}
        {dropped && subject._tag === "Definition" && (
          <DroppedCasts definition={subject.definition} problem={dropped} isDescribed={dropped === problems[0]} />
        )}
        {error === undefined ? null : <ErrorLine label="Last error" text={error} />}
      </div>
      <span class="muted">{startedAt === undefined ? null : <RelativeTime at={startedAt} now={now} />}</span>
    </div>
  )
}

/** A definition has no page of its own, so its row says what to do, and has the button. */
const DroppedCasts = ({ definition, isDescribed, problem }: {
  readonly definition: string
  readonly problem: TenantProblem
  readonly isDescribed: boolean
}) => (
  <>
    {isDescribed ? null : (
      <p class="muted">
        <AdminText text={problem.description} />
      </p>
    )}
    <Remedy problem={problem} />
    <MutationButton
      verb="Clear"
      object={`the dropped casts of ${definition}`}
      question={`Clear the count of the dropped casts of ${definition}?`}
      body={{ operation: "servers.clearDroppedCasts", definition }}
    >
      The problem ends until a server of <code>{definition}</code> drops another cast. No dropped cast is sent again.
    </MutationButton>
  </>
)
