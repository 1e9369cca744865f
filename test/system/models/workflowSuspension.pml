/*
 * The suspension and wake-up of one execution, with cached runs and leases (decision 69). Two workers run this function:
 *
 *   race(signal A, timer); an activity that calls the activityTx "charge" with a timeout, and starts a clock; await signal B
 *
 * A client may send A, and then B or an interrupt. The deadline passes and a cached run is evicted at any time. Each
 * behaviour has up to FAULTS of these faults: a worker crashes, a lease expires while its run continues, or a commit gets no
 * reply and arrives at any later time, or never. Its transaction then retries, gives up, or is cancelled by the timeout.
 *
 * Not modelled: children, `resume`, stopped executions, eager starts, pages, a store that goes back in time, a run that
 * keeps its lease while it waits, and how a worker learns that a job is due. A speculative read counts as a read.
 * The repetition of a FLUSH that has written no commit marker counts as a transaction that gives up.
 *
 * WITHOUT_INBOX_READ violates ends: a run suspends although a signal has arrived since its previous commit.
 * WITHOUT_INBOX_CONFLICT violates ends: a signal arrives between the suspension's read and its commit.
 * WITHOUT_STATE_CONFLICT violates ends: a run suspends between a signal's read of the state and its commit.
 * WITHOUT_INTERRUPT_CHECK violates ends: a run suspends without having seen the interrupt.
 * WITHOUT_LATER_CLEAR violates ends: a commit clears the row that it has read, and the run never gets its result.
 * WITHOUT_DUE_TIME violates raceEnds: nothing wakes the execution at its deadline.
 * WITHOUT_READ_AT_DEADLINE violates assertion: the timer beats an earlier signal.
 * WITHOUT_LEASE_CHECK violates assertion: a run that has lost its lease changes the execution.
 * WITHOUT_TOKEN_CHECK violates assertion: a cached run continues after another run.
 * WITHOUT_TOKEN_REMOVAL violates assertion: a cached run continues after another run that has not suspended.
 * WITHOUT_STEP_READ violates assertion: the charge is repeated after an unknown result.
 * WITHOUT_MARKER_DELETION violates assertion: a charge that was given up is applied, and recorded as declined.
 * WITHOUT_LATE_COMMIT_BLOCK violates assertion: a charge that was cancelled is applied, and recorded as declined.
 * WITHOUT_ATTEMPT_COUNT violates assertion: a late commit succeeds, and the writes that were staged after it are dropped.
 */
#ifndef FAULTS
#define FAULTS 1
#endif

/* The entries of a history, as bits. Among staged writes, A and B stand for the clearing of their inbox rows. */
#define A 1
#define B 2
#define A_WON 4
#define TIMER_WON 8
#define CHARGED 16
#define DECLINED 32
#define CLOCK 64
#define SIGNALS (A | B)
#define RACE (A_WON | TIMER_WON)
#define STEP (CHARGED | DECLINED)

#define NO_WORKER 2
#define LATE 2

mtype = { RUNNING, SUSPENDED, FINISHED, NO_JOB, DUE, DELAYED, LEASED, SENT, APPLIED }
mtype = { LOAD, CONTINUE, FLUSH, CHARGE, DECLINE, SUSPEND, FINISH }

/* The store. A worker has one run at a time, so its number stands for its fencing token and for that of its cached run. */
mtype status = RUNNING, job = DUE
byte owner = NO_WORKER, cachedRun = NO_WORKER, history, inbox
bool isInterrupted

bool isPastDeadline, isAEarly
byte faults

/* A transaction attempt that has read its snapshot. Each worker has one, and LATE is the one that has got no reply. */
typedef Commit { mtype state, kind; byte sender, writes, found, news; bool sawInterrupt, sawDeadline, hasTimer }
Commit commits[3]

/* Whether a worker's current transaction has sent commits[LATE]: `store/transaction/retries/commitMarkers.ts` (hasUnknownCommit). */
bool isInDoubt[2]

/* `store/transaction/retries/attemptOutcome.ts` (recoverOrRun) */
#define IS_RECOVERED (isInDoubt[me] && commits[LATE].state == APPLIED && commits[LATE].sender == me)

#define c commits[slot]
#define me _pid

inline free(i) {
  commits[i].state = 0; commits[i].kind = 0; commits[i].sender = 0; commits[i].writes = 0; commits[i].found = 0
  commits[i].news = 0; commits[i].sawInterrupt = false; commits[i].sawDeadline = false; commits[i].hasTimer = false
}

/* A write rejects the commits in flight that have read its key. */
#define REJECT(i, reads) commits[i].state = (commits[i].state == SENT && (reads(i)) -> 0 : commits[i].state)
#define WRITE(reads) REJECT(0, reads); REJECT(1, reads); REJECT(LATE, reads)

/* The read conflicts: `workflows/run/lease.ts` (commit), `workflows/run/history.ts` (#readInbox), `workflows/run/tasks.ts` (transact). */
#ifdef WITHOUT_LEASE_CHECK
#define JOB_ROW(i) false
#else
#define JOB_ROW(i) true
#endif
#ifdef WITHOUT_INBOX_CONFLICT
#define INBOX(i) false
#else
#define INBOX(i) commits[i].kind == SUSPEND
#endif
#define STATE_ROW(i) commits[i].kind == LOAD || commits[i].kind == CONTINUE || commits[i].kind == SUSPEND
#define STEP_ROW(i) commits[i].kind == CHARGE && (c.writes & STEP)
#define MARKER(i) isInDoubt[c.sender] && commits[i].sender == c.sender

/* `executions/signals.ts` (setJob). It ends the lease. */
inline setJob(target) { job = target; owner = NO_WORKER; WRITE(JOB_ROW) }
inline setStatus(target) { status = target; WRITE(STATE_ROW) }

/* `executions/signals.ts` (markRunning), `workflows/storage/stateMachine.ts` (suspend, finish), `workflows/run/history.ts` (#begin) */
inline apply() {
  c.state = APPLIED
  assert(!(c.writes & history & CHARGED) && (c.kind == DECLINE || status != FINISHED))
  history = history | c.writes; inbox = inbox & ~c.writes
#ifdef WITHOUT_LATER_CLEAR
  inbox = inbox & ~c.news
#endif
  assert((history & STEP) != STEP && (history & RACE) != RACE && !(history & TIMER_WON && isAEarly))
  WRITE(STEP_ROW); WRITE(MARKER)
  if
  :: c.kind == LOAD || c.kind == CONTINUE -> setStatus(RUNNING)
#ifndef WITHOUT_TOKEN_REMOVAL
    cachedRun = (c.kind == LOAD -> NO_WORKER : cachedRun)
#endif
  :: c.kind == SUSPEND -> setStatus(SUSPENDED); cachedRun = c.sender; setJob((c.hasTimer -> DELAYED : NO_JOB))
  :: c.kind == FINISH -> setStatus(FINISHED); cachedRun = NO_WORKER; setJob(NO_JOB)
  :: else
  fi
}

inline dropRun() { known = 0; staged = 0; sawInterrupt = false }

/* `workflows/worker/worker.ts` (runJob). `known` and `staged` are the run's `workflows/run/history.ts` (entries, #staged). */
active [2] proctype worker() {
  mtype kind
  byte known, staged, slot, latestWrites
  bool sawInterrupt, sawDeadline
end:
  /* `jobs/claim/claim.ts` (claimJobs), `workflows/worker/worker.ts` (acquireRun), `workflows/worker/runCache.ts` (take) */
  atomic {
    job == DUE || job == DELAYED && isPastDeadline
    setJob(LEASED); owner = me
    if
    :: kind == SUSPEND -> kind = CONTINUE
    :: dropRun(); kind = LOAD
    fi
  }
attempt:
  /* The reads of `workflows/run/history.ts` (commit, continueFrom, load), which `workflows/storage/persist.ts` (persist) repeats. */
  atomic {
    if
    :: faults < FAULTS -> faults++; goto abandon
    :: isInDoubt[me] && kind == CHARGE && !(known & CLOCK) -> known = known | CLOCK; staged = staged | CLOCK; goto attempt
    :: isInDoubt[me] -> /* The transaction gives up: `store/transaction/retries/commitMarkers.ts` (#deleteInDoubt). */
#ifndef WITHOUT_MARKER_DELETION
      commits[LATE].state = 0
#endif
      isInDoubt[me] = false; goto attempt
    :: isInDoubt[me] && kind == CHARGE -> /* The activity cancels its task and repeats it: `workflows/run/lease.ts` (blockLateCommit). */
#ifndef WITHOUT_LATE_COMMIT_BLOCK
      if :: owner == me -> WRITE(JOB_ROW) :: else fi
#endif
      isInDoubt[me] = false; goto attempt
    :: IS_RECOVERED -> slot = LATE; goto reply
    :: !IS_RECOVERED
    fi
    if
    :: JOB_ROW(me) && owner != me -> goto abandon
#ifndef WITHOUT_TOKEN_CHECK
    :: owner == me && kind == CONTINUE && cachedRun != me -> dropRun(); kind = LOAD
#endif
    :: else
    fi
    if
    :: slot = me
    :: faults < FAULTS && commits[LATE].state == 0 -> faults++; slot = LATE; isInDoubt[me] = true
    fi
    free(slot); c.state = SENT; c.kind = kind; c.sender = me; c.writes = staged; c.news = inbox & ~staged
    c.found = (kind == LOAD -> history : c.news); c.sawInterrupt = isInterrupted
    c.sawDeadline = isPastDeadline && !((known | c.found) & RACE)
    if
    :: kind == CHARGE -> /* `workflows/run/tasks.ts` (transact). A body that fails writes nothing. */
#ifndef WITHOUT_STEP_READ
      c.found = c.found | history & STEP
#endif
      if
      :: c.found & STEP -> c.kind = FLUSH
      :: !(c.found & STEP) -> c.writes = staged | CHARGED; c.found = c.found | CHARGED
      :: !(c.found & STEP) -> c.kind = DECLINE; c.writes = 0; c.news = 0; c.found = DECLINED; c.sawInterrupt = sawInterrupt
      fi
    :: kind == SUSPEND -> /* `workflows/worker/runEnd.ts` (commitSuspension) */
      if
#ifndef WITHOUT_INBOX_READ
      :: c.news -> c.kind = FLUSH
#endif
#ifndef WITHOUT_INTERRUPT_CHECK
      :: isInterrupted != sawInterrupt -> c.kind = FLUSH
#endif
      :: else -> assert(known == (history | staged))
#ifndef WITHOUT_DUE_TIME
        c.hasTimer = !(known & RACE)
#endif
      fi
    :: else
    fi
#ifdef WITHOUT_ATTEMPT_COUNT
    latestWrites = c.writes
#endif
    if :: slot == LATE -> slot = 0; goto attempt :: else fi
  }
  atomic {
    if :: c.state == SENT -> apply() :: else -> free(me); slot = 0; goto attempt fi
reply:
    /* `workflows/run/history.ts` (#applyInbox) */
    staged = staged & ~(c.writes | latestWrites) | c.news | (c.kind == DECLINE -> DECLINED : 0)
    kind = c.kind; known = known | c.found; sawInterrupt = c.sawInterrupt; sawDeadline = c.sawDeadline
#ifdef WITHOUT_READ_AT_DEADLINE
    sawDeadline = isPastDeadline
#endif
    isInDoubt[me] = false; free(slot); slot = 0; latestWrites = 0
    /* `workflows/run/driver.ts` (iterate, #goBeyondHistory, #startTasks, #wait) */
    if
    :: kind == SUSPEND -> sawDeadline = false; goto end /* `workflows/worker/runCache.ts` (add) */
    :: kind == FINISH -> goto abandon
    :: else -> slot = (known & RACE -> 0 : (known & A && isAEarly -> A_WON : (sawDeadline -> TIMER_WON : 0)))
    fi
    known = known | slot; staged = staged | slot; slot = 0; sawDeadline = false
    if
    :: sawInterrupt || known & ~staged & STEP && known & B -> kind = FINISH
    :: else -> kind = (staged & (RACE | STEP) || !(known & RACE) && isPastDeadline -> FLUSH :
        (known & RACE && !(known & STEP) -> CHARGE : SUSPEND))
    fi
    goto attempt
abandon:
    dropRun(); kind = 0; sawDeadline = false; isInDoubt[me] = false; owner = (owner == me -> NO_WORKER : owner)
    goto end
  }
}

/* `executions/signals.ts` (writeOnce, addToInbox, wake), `workflows/storage/stateMachine.ts` (interrupt). Its reads all conflict, so a transaction is one step. */
active proctype client() {
  byte signal
  mtype seen
  do
  :: atomic {
      if
      :: !(history & A) -> signal = A
      :: signal = B
      :: signal = 0
      :: status == SUSPENDED && !(history & RACE) -> break
      fi
      seen = status
#ifdef WITHOUT_STATE_CONFLICT
    }; atomic {
#endif
      if
      :: signal -> history = history | signal; inbox = inbox | signal; WRITE(INBOX)
        isAEarly = isAEarly || signal == A && !isPastDeadline
      :: else -> isInterrupted = true; WRITE(STATE_ROW); WRITE(JOB_ROW)
      fi
      if :: seen == SUSPENDED -> setStatus(RUNNING); setJob(DUE) :: else fi
      seen = 0
      if :: signal == A -> signal = 0 :: else -> signal = 0; break fi
    }
  od
}

/* The deadline passes, a lease expires (`jobs/maintenance/rescuer.ts`), or the late commit arrives. */
active proctype time() {
  byte slot = LATE
end:
  do
  :: atomic { !isPastDeadline -> isPastDeadline = true }
  :: atomic { job == LEASED && (owner == NO_WORKER || faults < FAULTS) -> faults = faults + (owner != NO_WORKER); setJob(DUE) }
  :: atomic { c.state == SENT -> apply() }
  :: atomic { c.kind && (c.state == 0 || c.state == APPLIED && !isInDoubt[c.sender]) -> free(LATE) }
  od
}

ltl ends { [] ((isInterrupted || (history & B)) -> <> (status == FINISHED)) }
ltl raceEnds { <> ((history & STEP) || status == FINISHED) }
