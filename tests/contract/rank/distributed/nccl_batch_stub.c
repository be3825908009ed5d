/* ncclGroupStart and ncclGroupEnd with NCCL's signatures (nccl.h). The test reads and sets the variables. */

int PyGILState_Check(void);

int depth;
int launches;
int launches_with_gil;
int result; /* of a launch */

int ncclGroupStart(void)
{
    depth++;
    return 0;
}

int ncclGroupEnd(void)
{
    if (depth == 0)
        return 5; /* ncclInvalidUsage */
    if (--depth > 0)
        return 0;
    launches++;
    launches_with_gil += PyGILState_Check();
    return result;
}
